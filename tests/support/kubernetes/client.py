"""A namespace of the cluster under test, used through kubectl and Helm as an operator would."""

from __future__ import annotations

import base64
import json
import os
import re
import secrets
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

from tests.support.kubernetes.renderings import CHART, Document

CONTEXT = os.environ.get("TEST_KUBE_CONTEXT", "")
"""The kubectl context. scripts/test-kubernetes sets it; the current context is never used."""
REGISTRY = os.environ.get("TEST_KUBE_REGISTRY", "")
TIMEOUT = 600


def run(*command: str, text: str = "") -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout}{done.stderr}"
    return done.stdout


def eventually(condition: Callable[[], Any], what: str) -> Any:
    """Poll until a function returns a true value, and return that value."""
    deadline = time.monotonic() + TIMEOUT
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(1)
    return value


def is_ready(pod: Document) -> bool:
    return any(each["type"] == "Ready" and each["status"] == "True" for each in pod["status"].get("conditions", []))


class Namespace:
    """A new namespace that enforces the Pod Security Standard `restricted`. Leaving the block deletes it."""

    def __init__(self) -> None:
        assert CONTEXT, "run these tests with scripts/test-kubernetes"
        self.name = f"zoofleet-test-{secrets.token_hex(3)}"
        self.command = ["kubectl", f"--context={CONTEXT}", f"--namespace={self.name}"]

    def __enter__(self) -> Self:
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.name, "labels": labels}})
        return self

    def __exit__(self, *_: object) -> None:
        self.kubectl("delete", "namespace", self.name, "--wait=false")

    def kubectl(self, *arguments: str, text: str = "") -> str:
        return run(*self.command, *arguments, text=text)

    def helm(self, *arguments: str, text: str = "") -> str:
        options = [f"--kube-context={CONTEXT}", f"--namespace={self.name}", f"--timeout={TIMEOUT}s"]
        return run("helm", *arguments, *options, text=text)

    def release(self, action: str, values: str, *options: str) -> None:
        """Install or upgrade the chart, and wait until it is ready."""
        image = f"--set=image.registry={REGISTRY},image.tag=dev"
        self.helm(action, "zoofleet", str(CHART), "--values=-", image, "--wait", *options, text=values)

    def apply(self, *documents: Document, options: tuple[str, ...] = ()) -> str:
        text = json.dumps({"apiVersion": "v1", "kind": "List", "items": documents})
        return self.kubectl("apply", "--server-side", "--filename=-", *options, text=text)

    def get(self, *arguments: str) -> Document:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def pods(self, selector: str) -> dict[str, Document]:
        return {pod["metadata"]["name"]: pod for pod in self.get("pods", f"--selector={selector}")["items"]}

    def scale(self, deployment: str, replicas: int) -> None:
        self.kubectl("scale", f"deployment/{deployment}", f"--replicas={replicas}")

    def settle(self) -> None:
        """Wait until all rollouts are complete and no pod is terminating."""
        self.kubectl("rollout", "status", "deployment", f"--timeout={TIMEOUT}s")
        pods = "app.kubernetes.io/name=zoofleet"
        eventually(
            lambda: not any("deletionTimestamp" in pod["metadata"] for pod in self.pods(pods).values()), "pods end"
        )

    def secret(self, name: str, folder: Path) -> Path:
        """Write a Secret's keys as files of a new subfolder, and return that."""
        (folder / name).mkdir(exist_ok=True)
        for key, value in self.get("secret", name)["data"].items():
            (folder / name / key).write_bytes(base64.b64decode(value))
        return folder / name

    @contextmanager
    def forward(self) -> Iterator[str]:
        """A local address that leads to one of the schedulers."""
        command = [*self.command, "port-forward", "service/zoofleet", ":50051"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield re.search(r"127\.0\.0\.1:\d+", process.stdout.readline())[0]
            finally:
                process.kill()

    def describe(self) -> str:
        """Pods, warnings and logs, for the report of a failed test."""
        logs = ["logs", "--selector=app.kubernetes.io/component", "--prefix", "--tail=25", "--ignore-errors"]
        commands = (["get", "pods", "--output=wide"], ["events", "--types=Warning"], logs)
        return "".join(
            subprocess.run([*self.command, *each], capture_output=True, text=True).stdout for each in commands
        )
