"""The chart's tokens, Ingress and GRPCRoute."""

from __future__ import annotations

import itertools
import re
from pathlib import PurePosixPath

import pytest
from tests.support.kubernetes.renderings import RenderingError, find, helm, pod_templates, rendering, variables

TOKENS = "tokens.existingSecret=zoofleet-tokens"
PLAIN = "tls.enabled=false"
INGRESS = "ingress.enabled=true,ingress.host=zoofleet.example.com"
ROUTE = "grpcRoute.enabled=true,grpcRoute.parentRefs[0].name=public"
BALANCER = "loadBalancer.enabled=true"
NGINX = "nginx.ingress.kubernetes.io"


def render(*values):
    return helm("", f"--set={','.join(filter(None, values))}")


@pytest.mark.slow
def test_only_authenticated_clusters_are_published():
    accepted = set()
    for values in itertools.product((INGRESS, ROUTE, BALANCER), ("", TOKENS), ("", PLAIN), ("", "insecure=true")):
        try:
            documents = render(*values)
        except RenderingError:
            continue
        accepted.add(tuple(filter(None, values)))
        for name in ("zoofleet-scheduler", "zoofleet-worker"):
            assert find(documents, "ConfigMap", name)["data"]["ZOOFLEET_TOKENS_FILE"]
    assert accepted == {
        (INGRESS, TOKENS),
        (INGRESS, TOKENS, PLAIN),
        (ROUTE, TOKENS, PLAIN),
        (BALANCER,),
        (BALANCER, TOKENS),
    }


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ([INGRESS], "client certificates cannot reach the cluster; set tokens.existingSecret"),
        ([INGRESS, PLAIN, "insecure=true"], "ingress.enabled would publish a cluster without authentication"),
        ([ROUTE, PLAIN, "insecure=true"], "grpcRoute.enabled would publish a cluster without authentication"),
        ([BALANCER, PLAIN, TOKENS], "without encryption"),
        ([ROUTE, TOKENS], "needs tls.enabled=false"),
        ([TOKENS, "ingress.enabled=true"], "needs ingress.host"),
        ([TOKENS, "ingress.host=https://zoofleet.example.com"], "ingress.host"),
        ([TOKENS, PLAIN, "grpcRoute.enabled=true"], "needs grpcRoute.parentRefs"),
        ([TOKENS, PLAIN, "insecure=true"], "insecure=true contradicts tokens.existingSecret"),
        ([TOKENS, "keda.enabled=true"], "KEDA cannot send a token"),
        ([TOKENS, "clients.a.tenant=a,clients.a.roles={read}"], "clients.a: .+ add a token to the Secret"),
        (["scheduler.settings.ZOOFLEET_TOKENS_FILE=/a"], "use tls, clients, tokens or insecure"),
    ],
)
def test_refusals_name_the_remedy(values, reason):
    with pytest.raises(RenderingError, match=reason):
        render(*values)


@pytest.mark.parametrize("tls", ["", PLAIN])
def test_tokens_replace_client_certificates(tls):
    documents = render(TOKENS, tls, "deletionCost.enabled=true,pools.other.replicas=1")
    pods = {name: template["spec"] for name, template in pod_templates(documents)}
    assert "--requirepass" in pods.pop("zoofleet-redis")["containers"][0]["args"]
    assert len(pods) == 5
    for pod in pods.values():
        (container,) = pod["containers"]
        given = variables(documents, container)
        assert given["ZOOFLEET_TOKEN_FILE"] == "/tokens/cluster.token"
        assert "ZOOFLEET_TLS_CLIENT_CA" not in given
        assert ("ZOOFLEET_INSECURE" in given) is bool(tls) is ("ZOOFLEET_TLS_CA" not in given)
        assert {"name": "tokens", "mountPath": "/tokens", "readOnly": True} in container["volumeMounts"]
    assert not {"admin-tls", "zoofleet-callers"} & {each["metadata"]["name"] for each in documents}


def test_the_ingress_allows_long_uploads_and_streams():
    ingress = find(rendering("chart-ingress"), "Ingress", "zoofleet")
    assert ingress["metadata"]["annotations"] == {
        f"{NGINX}/backend-protocol": "GRPCS",
        f"{NGINX}/client-body-buffer-size": "8m",
        f"{NGINX}/proxy-body-size": "0",
        f"{NGINX}/proxy-read-timeout": "86400",
        f"{NGINX}/proxy-send-timeout": "86400",
    }
    assert ingress["spec"]["tls"] == [{"hosts": ["zoofleet.example.com"], "secretName": "zoofleet-example-com"}]
    assert ingress["spec"]["ingressClassName"] == "nginx"


def test_annotations_add_to_the_defaults():
    values = f"""
        ingress: {{annotations: {{{NGINX}/proxy-read-timeout: "600", a: b}}}}
        grpcRoute: {{annotations: {{c: d}}}}
        service: {{annotations: {{e: f}}}}
    """
    documents = helm(values, f"--set={TOKENS},{PLAIN},{INGRESS},{ROUTE}")
    ingress, route, service = (
        find(documents, kind, "zoofleet")["metadata"]["annotations"] for kind in ("Ingress", "GRPCRoute", "Service")
    )
    expected = {f"{NGINX}/backend-protocol": "GRPC", f"{NGINX}/proxy-read-timeout": "600", "a": "b"}
    assert ingress.items() > expected.items()
    assert (route, service) == ({"c": "d"}, {"e": "f"})


def test_the_route_leads_to_a_port_that_is_marked_as_http2():
    documents = rendering("chart-gateway")
    (rule,) = find(documents, "GRPCRoute", "zoofleet")["spec"]["rules"]
    (backend,) = rule["backendRefs"]
    ports = {each["port"]: each for each in find(documents, "Service", backend["name"])["spec"]["ports"]}
    assert ports[backend["port"]]["appProtocol"] == "kubernetes.io/h2c"


def test_values_of_an_earlier_release_render():
    """`helm upgrade --reuse-values` has none of the newer defaults."""
    keys = ["tokens", "ingress", "grpcRoute", "service", "test", "scheduler.podSpec", "worker.podSpec", "redis.podSpec"]
    documents = render(*(f"{key}=null" for key in keys))
    assert list(pod_templates(documents)) == list(pod_templates(rendering("chart")))


def test_traefik_serves_only_tls():
    annotations = find(rendering("chart-traefik"), "Ingress", "zoofleet")["metadata"]["annotations"]
    router = "traefik.ingress.kubernetes.io/router"
    assert (annotations[f"{router}.entrypoints"], annotations[f"{router}.tls"]) == ("websecure", "true")


def test_traefik_is_told_on_the_service_to_use_http2():
    annotations = find(rendering("chart-traefik"), "Service", "zoofleet")["metadata"]["annotations"]
    assert annotations == {"traefik.ingress.kubernetes.io/service.serversscheme": "h2c"}


@pytest.mark.parametrize(
    ("values", "ours", "redis"),
    [
        ("{mirror: mirror.test/a}", "mirror.test/a/zoofleet-", "mirror.test/a/redis:"),
        ("{mirror: mirror.test, registry: own.test}", "own.test/zoofleet-", "mirror.test/redis:"),
        ("{mirror: m.test}\nredis: {image: m.test/redis:8}", "m.test/zoofleet-", "m.test/redis:"),
        ("{defaultRegistry: public.test}", "public.test/zoofleet-", "redis:"),
        ("{defaultRegistry: public.test, mirror: m.test}", "m.test/zoofleet-", "m.test/redis:"),
        ("{registry: own.test}", "own.test/zoofleet-", "redis:"),
    ],
)
def test_a_mirror_serves_every_image(values, ours, redis):
    images = set(re.findall(r"'image': '([^']+)'", str(helm(f"image: {values}"))))
    assert len(images) == 3 and all(image.startswith(redis if "redis" in image else ours) for image in images)


def test_custom_weights_are_kept_outside_the_folders_that_a_mount_creates_as_root():
    documents = helm("weightsCache: {enabled: true}")
    folder = PurePosixPath(find(documents, "ConfigMap", "zoofleet-worker")["data"]["ZOOFLEET_WEIGHTS_CACHE"])
    (container,) = find(documents, "Deployment", "zoofleet-worker")["spec"]["template"]["spec"]["containers"]
    mounts = {PurePosixPath(each["mountPath"]) for each in container["volumeMounts"]}
    assert folder.parent in mounts and not any(mount.is_relative_to(folder) for mount in mounts)
