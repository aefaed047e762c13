"""Measures the host's CPU time to feed a GPU with an ONNX model of YOLO's shapes.

A stand-in for the CUDA provider returns its outputs at once, so the times exclude its own copies. They include filling
the batch, the messages, the copies of the outputs and the check for NaN, but no decoding or post-processing.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import onnx.parser
import psutil
import torch
from PIL import Image

from zoofleet._values.weights import checked_spec
from zoofleet.v1 import models_pb2
from zoofleet.worker import WorkerConfig
from zoofleet.worker.runtime.cache.loading import make_runner
from zoofleet.worker.runtime.cache.weights_cache import FILE, WeightsCache, name_of
from zoofleet.worker.runtime.onnx import adding
from zoofleet.worker.runtime.runners.plan import EXACT
from zoofleet.worker.runtime.weights.conversion import UPLOAD

GRAPH: Final = """<ir_version: 8, opset_import: ["": 18]> g ({kind}[N, 3, 640, 640] x) => ({kind}[N, 84, 8400] y) {{
    start = Constant<value_ints = [0]>()
    end = Constant<value_ints = [705600]>()
    axis = Constant<value_ints = [1]>()
    shape = Constant<value_ints = [-1, 84, 8400]>()
    flat = Flatten(x)
    part = Slice(flat, start, end, axis)
    y = Reshape(part, shape)
}}"""

PROVIDER: Final = """
import onnxruntime as ort

class Session(ort.InferenceSession):
    def __init__(self, model, options, providers, **more):
        super().__init__(model, options, ["CPUExecutionProvider"], **more)
        self.known = {}

    def run(self, names, feed):
        if (key := tuple(each.shape for each in feed.values())) not in self.known:
            self.known[key] = super().run(names, feed)
        return self.known[key]

ort.InferenceSession = Session
Session.get_providers = ort.get_available_providers = lambda *_: ["CUDAExecutionProvider"]
"""
IMAGES: Final = 400


def measure(folder: Path, kind: str) -> None:
    config = WorkerConfig(threads=1, weights_cache=str(folder))
    (folder / UPLOAD).write_bytes(onnx.parser.parse_model(GRAPH.format(kind=kind)).SerializeToString())
    preprocessing = {"resize_mode": "letterbox", "mean": [0.0], "std": [1.0]}
    recipe: dict[str, Any] = {"onnx": {"outputs": "tensors"}, "preprocessing": preprocessing}
    spec = models_pb2.WeightsSpec(model="onnx_tensors@shapes", **recipe)
    asyncio.run(adding.add(folder, *checked_spec(spec), (), config))
    WeightsCache(config).put(name := name_of("onnx_tensors", folder / FILE), folder / FILE, ())
    with closing(make_runner(name, torch.device("cuda:0"), config)) as runner:
        (child,) = psutil.Process().children()
        for count in (1, 8):
            batch = [runner.prepare([Image.new("RGB", (500, 375))], runner.default_options()) for _ in range(count)]
            for _ in range(3):  # each channel's pages are mapped once
                runner.outputs(batch, EXACT)
            own, other = time.process_time(), sum(child.cpu_times()[:2])
            for _ in range(IMAGES // count):
                runner.outputs(batch, EXACT)
            times = time.process_time() - own, sum(child.cpu_times()[:2]) - other
            print(f"| {kind} | {count} | {' | '.join(f'{each * 1e3 / IMAGES:.2f}' for each in times)} |")


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    print("| Graph | Batch | Worker, CPU ms per image | Model's process |\n|---|--:|--:|--:|")
    with tempfile.TemporaryDirectory() as folder, torch.inference_mode():
        Path(folder, "sitecustomize.py").write_text(PROVIDER)
        sys.path.insert(0, folder)  # children inherit it
        for kind in ("float", "float16"):
            measure(Path(folder), kind)


if __name__ == "__main__":
    main()
