"""The examples in the README and docs/."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from markdown_it import MarkdownIt

ROOT: Final = Path(__file__).parents[2]

NOT_RUN: Final = {
    "docker build": "a container runtime: scripts/try-images builds the images",
    "helm install": "a cluster: make test-kubernetes installs the chart",
    "kubectl -n zoofleet": "a cluster",
    "zoofleet up --metrics-address": "nothing more: tests/local/test_up.py starts it so",
    "zoofleet up --http-port": "nothing more: tests/local/test_up.py starts it so",
    "zoofleet scheduler --status-address": "nothing more: tests/scheduler/monitoring/test_page.py starts it so",
    "export OTEL_EXPORTER_OTLP_ENDPOINT": "a collector; tests/cluster/test_ecosystem.py has one of its own",
    "$ zoofleet video rtsp:": "a camera; tests/worker has an RTSP server of its own",
    "grpcurl ": "grpcurl",
    "dataset = ray.data": "Ray and a bucket; tests/cluster/test_ecosystem.py calls the Predictor directly",
    "import json\nimport fiftyone": "FiftyOne; tests/scheduler/outputs reads the same file with pycocotools",
    **dict.fromkeys(
        ("yolo export", "zoofleet models export", "import numpy as np\nimport transformers"),
        "Ultralytics, transformers or timm, which need torchvision; scripts/bench onnx-agreement runs these exports",
    ),
    "$ zoofleet models add onnx_detector@detr": "an export of DETR; scripts/bench onnx-agreement adds and runs one",
    "scripts/bench headline": "6 GB of baselines",
}
"""How programs begin that no test runs as they stand, with what they would need."""


class Snippet(NamedTuple):
    page: str
    language: str
    code: str

    @property
    def exemption(self) -> str | None:
        """Its key in `NOT_RUN`."""
        return next((begin for begin in NOT_RUN if self.code.startswith(begin)), None)


def parse(page: str, text: str) -> Iterator[Snippet]:
    """Yield all code blocks, also those in lists. An indented block names no language, and counts as shell."""
    for token in MarkdownIt().parse(text):
        if token.type in ("fence", "code_block"):
            language = token.info.partition(" ")[0] if token.type == "fence" else "sh"
            yield Snippet(page, language, token.content.strip())


def snippets(page: str) -> list[Snippet]:
    """Return the code blocks of a page such as `docs/index.md`."""
    return list(parse(page, (ROOT / page).read_text(encoding="utf-8")))


def programs(page: str, *languages: str) -> list[Snippet]:
    """Return the blocks in these languages that a page's test must run."""
    return [each for each in snippets(page) if each.language in languages and not each.exemption]
