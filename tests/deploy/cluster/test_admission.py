"""The API server accepts every rendering: strict field validation, and Pod Security `restricted`."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from tests.support.kubernetes.client import Namespace
from tests.support.kubernetes.renderings import RENDERINGS, Document, rendering


@pytest.fixture(scope="module")
def namespace() -> Iterator[Namespace]:
    with Namespace() as namespace:
        # Pods need it, and without a node no controller creates it.
        namespace.apply({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}})
        yield namespace


def validate(namespace: Namespace, documents: list[Document]) -> list[str]:
    items = [
        each | {"metadata": each["metadata"] | {"namespace": namespace.name}}
        for each in documents
        if each["kind"] != "Namespace"
    ]
    options = ["--dry-run=server", "--validate=strict", "--warnings-as-errors", "--filename=-"]
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
    return namespace.kubectl("create", *options, text=text).splitlines()


@pytest.mark.parametrize("name", RENDERINGS)
def test_the_api_server_accepts(namespace: Namespace, name: str) -> None:
    assert len(validate(namespace, rendering(name))) >= len(rendering(name)) - 1


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [("readinessProbe", "readynessProbe", "unknown field"), ("RuntimeDefault", "Unconfined", "PodSecurity")],
)
def test_the_api_server_rejects_a_mistake(namespace: Namespace, right: str, wrong: str, message: str) -> None:
    with pytest.raises(AssertionError, match=message):
        validate(namespace, json.loads(json.dumps(rendering("chart")).replace(right, wrong)))
