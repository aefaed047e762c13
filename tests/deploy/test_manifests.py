"""Every overlay and component renders, fits its schemas, keeps to the rules, and uses settings that there are."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, TypeAlias

import jsonschema
import kubernetes_validate
import pytest
import yaml

from zoofleet._catalog.download import MIRROR
from zoofleet._serving.auth.identities import Identities
from zoofleet._serving.auth.roles import Role
from zoofleet._serving.server.lifecycle import LIVENESS
from zoofleet._serving.settings import Settings, settings_of
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.worker.config import WorkerConfig

DEPLOY: Final = Path(__file__).parents[2] / "deploy"
OVERLAYS: Final = sorted(path.parent.name for path in DEPLOY.glob("overlays/*/kustomization.yaml"))
KUBERNETES: Final = "1.33"
"""The oldest version that the manifests are for."""
PROGRAMS: Final[dict[str, type[Settings]]] = {"scheduler": SchedulerConfig, "worker": WorkerConfig}
GRACES: Final = {"scheduler": "ZOOFLEET_SHUTDOWN_GRACE", "worker": "ZOOFLEET_GRACE"}
CUSTOM: Final = json.loads(Path(__file__).with_name("custom_resources.json").read_text())
"""Schemas of resources that Kubernetes itself does not know."""
MIXES: Final = {
    "whole GPUs": "redis insecure monitoring hpa gpu weights-cache weights-job weights-mirror gateway",
    "shared GPUs": "redis insecure gpu gpu-shared",
    "MIG": "redis insecure gpu gpu-mig",
    "the least to lose": "redis tls deletion-cost load-balancer",
}
"""Components that no overlay has, with those that they need."""
SECRETS: Final = {"zoofleet-redis"}
"""Those that operators make themselves."""

Document: TypeAlias = dict[str, Any]


def tool(name: str) -> str:
    """The path of a program that scripts/install provides; skips where there is none, and fails in CI."""
    found = shutil.which(name, path=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    if found is None:
        message = f"no {name}: run scripts/install"
        if os.environ.get("CI"):
            raise AssertionError(message)
        pytest.skip(message)
    return found


def render(folder: str) -> list[Document]:
    command = [tool("kubectl"), "kustomize", str(DEPLOY / folder)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and not done.stderr, f"{folder}: {done.stderr}"
    return [document for document in yaml.load_all(done.stdout, yaml.CSafeLoader) if document]


@pytest.fixture(scope="module", params=[*OVERLAYS, *MIXES, "docs/kubernetes.md"])
def overlay(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[Document]:
    """An overlay as it renders, among them the one that the guide has its reader write."""
    if request.param in OVERLAYS:
        return render(f"overlays/{request.param}")
    folder = tmp_path_factory.mktemp("own").resolve()
    if request.param in MIXES:
        to_deploy = os.path.relpath(DEPLOY, folder)
        parts = {
            "namespace": "zoofleet",
            "resources": [f"{to_deploy}/base"],
            "components": [f"{to_deploy}/components/{name}" for name in MIXES[request.param].split()],
            "images": [{"name": f"zoofleet-{program}", "newTag": "1"} for program in PROGRAMS],
        }
        (folder / "kustomization.yaml").write_text(yaml.safe_dump(parts))
        return render(str(folder))
    text = (DEPLOY.parent / request.param).read_text().replace("../zoofleet/deploy", os.path.relpath(DEPLOY, folder))
    for name, content in re.findall(r'```\w+ title="(.+?)"\n(.*?)```', text, re.DOTALL):
        (folder / name).write_text(content)
    # What else it shows is a resource, or a part of the same file.
    own = yaml.safe_load((folder / "kustomization.yaml").read_text())
    for number, content in enumerate(re.findall(r"```yaml\n(.*?)```", text, re.DOTALL)):
        shown = yaml.safe_load(content)
        if "kind" in shown:
            (folder / f"{number}.yaml").write_text(content)
            shown = {"resources": [f"{number}.yaml"]}
        own |= {key: own.get(key, []) + value for key, value in shown.items()}
    (folder / "kustomization.yaml").write_text(yaml.safe_dump(own))
    return render(str(folder))


def pods(documents: list[Document]) -> Iterator[tuple[str, Document]]:
    """The specs of pods, each with its workload's name."""
    for document in documents:
        workload = document["spec"]["jobTemplate"] if document["kind"] == "CronJob" else document
        pod = workload.get("spec", {}).get("template", {}).get("spec", {})
        if "containers" in pod:
            yield document["metadata"]["name"], pod


def variables(documents: list[Document], container: Document) -> dict[str, str | None]:
    """The environment of a container; None for what is known in the cluster only."""
    maps = {each["metadata"]["name"]: each["data"] for each in documents if each["kind"] == "ConfigMap"}
    found: dict[str, str | None] = {}
    for source in container.get("envFrom", []):
        found |= maps[source["configMapRef"]["name"]]
    return found | {each["name"]: each.get("value") for each in container.get("env", [])}


def test_documents_fit_their_schemas(overlay: list[Document]) -> None:
    for document in overlay:
        assert document["kind"] == "Namespace" or document["metadata"]["namespace"] == "zoofleet"
        schema = CUSTOM["kinds"].get(f"{document['apiVersion']}/{document['kind']}")
        if schema:
            jsonschema.Draft202012Validator(schema | {"$defs": CUSTOM["$defs"]}).validate(document)
        else:
            kubernetes_validate.validate(document, KUBERNETES, strict=True)


def test_pods_keep_to_the_rules(overlay: list[Document]) -> None:
    for name, pod in pods(overlay):
        assert pod["automountServiceAccountToken"] is (name == "zoofleet-deletion-cost"), name
        assert pod["securityContext"]["runAsNonRoot"] and pod["securityContext"]["runAsUser"] > 0, name
        assert pod["securityContext"]["seccompProfile"]["type"] == "RuntimeDefault", name
        for container in pod["containers"]:
            tag = container["image"].rpartition("/")[2].partition(":")[2]
            assert tag and tag != "latest", container["image"]
            if "restartPolicy" not in pod:  # no Job
                assert {"startupProbe", "readinessProbe", "livenessProbe"} <= container.keys(), name
            assert container["terminationMessagePolicy"] == "FallbackToLogsOnError", "it must say why it ended"
            resources = container["resources"]
            assert {"cpu", "memory"} <= resources["limits"].keys() & resources["requests"].keys(), name
            security = container["securityContext"]
            assert security["readOnlyRootFilesystem"] and not security["allowPrivilegeEscalation"], name
            assert security["capabilities"] == {"drop": ["ALL"]}, name


def check_settings(program: str, given: dict[str, str | None]) -> None:
    """Hold variables of a program against its settings, as it does itself when it starts."""
    settings = {each.variable: each for each in settings_of(PROGRAMS[program])}
    for variable, text in given.items():
        assert variable in {*settings, MIRROR} or not variable.startswith("ZOOFLEET_"), (
            f"{variable} is no setting of the {program}"
        )
        if variable in settings and text is not None:
            setting = settings[variable]
            setting.check(setting.parsed(text.split() if setting.has_several else text, variable), variable)


def test_settings_exist_and_take_their_values(overlay: list[Document]) -> None:
    for _, pod in pods(overlay):
        for container in pod["containers"]:
            if container["name"] not in PROGRAMS:
                continue
            given = variables(overlay, container)
            check_settings(container["name"], given)
            # What is in flight gets its time, and the process some more to end.
            pause = container.get("lifecycle", {}).get("preStop", {}).get("sleep", {}).get("seconds", 0)
            assert pod["terminationGracePeriodSeconds"] >= float(given[GRACES[container["name"]]] or 0) + pause + 10
            # Liveness is not readiness: the one must hold without Redis.
            if "grpc" in container["livenessProbe"]:
                assert container["livenessProbe"]["grpc"]["service"] == LIVENESS
                assert "service" not in container["readinessProbe"]["grpc"]


def test_who_belongs_to_the_cluster_is_let_in(overlay: list[Document], tmp_path: Path) -> None:
    certificates = (each["spec"] for each in overlay if each["kind"] == "Certificate")
    names = {each["dnsNames"][0] for each in certificates if each.get("dnsNames", [""])[0].startswith("zoofleet-")}
    for document in overlay:
        if document["metadata"]["name"].startswith("zoofleet-callers-"):
            (tmp_path / "callers").write_text(document["data"]["callers"])
            identities = Identities(SchedulerConfig(tokens_file=str(tmp_path / "callers")))
            assert len(names) >= 3
            roles = {"zoofleet-deletion-cost": Role.READ}
            assert all(identities.of_certificate([name]).may(roles.get(name, Role.WORKER)) for name in names)


def test_compose_uses_settings_that_there_are() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    with_gpu = yaml.safe_load((DEPLOY / "compose.gpu.yaml").read_text())["services"]
    for program in PROGRAMS:
        check_settings(program, services[program]["environment"] | with_gpu.get(program, {}).get("environment", {}))


def test_what_pods_refer_to_is_there(overlay: list[Document]) -> None:
    there = {(each["kind"], each["metadata"]["name"]) for each in overlay}
    there |= {("Secret", name) for name in SECRETS}
    there |= {("Secret", each["spec"]["secretName"]) for each in overlay if each["kind"] == "Certificate"}
    for name, pod in pods(overlay):
        for volume in pod.get("volumes", []):
            for kind, key, field in (
                ("Secret", "secret", "secretName"),
                ("ConfigMap", "configMap", "name"),
                ("PersistentVolumeClaim", "persistentVolumeClaim", "claimName"),
            ):
                if key in volume and not volume[key].get("optional"):
                    assert (kind, volume[key][field]) in there, name
        for container in pod["containers"]:
            if container["name"] == "scheduler":
                assert "ZOOFLEET_REDIS_URL" in variables(overlay, container), "no component brings a Redis"


def test_every_component_is_in_an_overlay_or_a_mix() -> None:
    used = "".join(path.read_text() for path in DEPLOY.glob("overlays/*/kustomization.yaml"))
    rest = {name for names in MIXES.values() for name in names.split()}
    for path in DEPLOY.glob("components/*/kustomization.yaml"):
        assert f"components/{path.parent.name}\n" in used or path.parent.name in rest


def test_prometheus_finds_the_port_of_each_program() -> None:
    documents = render("overlays/production")
    (monitor,) = (each for each in documents if each["kind"] == "PodMonitor")
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    for _, pod in pods(documents):
        for container in pod["containers"]:
            if container["name"] in PROGRAMS:
                address = variables(documents, container)[f"ZOOFLEET_{container['name'].upper()}_METRICS_ADDRESS"]
                ports = {port["name"]: port["containerPort"] for port in container["ports"]}
                assert address == f"0.0.0.0:{ports[endpoint['port']]}"


def test_the_autoscaler_asks_for_the_metric_that_the_adapter_makes() -> None:
    adapter = yaml.safe_load((DEPLOY / "components" / "hpa" / "prometheus-adapter.yaml").read_text())
    autoscaler = yaml.safe_load((DEPLOY / "components" / "hpa" / "autoscaler.yaml").read_text())
    (metric,) = autoscaler["spec"]["metrics"]
    assert [metric["external"]["metric"]["name"]] == [rule["name"]["as"] for rule in adapter["rules"]["external"]]
