"""Runs in each process of `scripts/bench feeding`: counts its GIL time, and empties a worker's networks."""

import ctypes
import mmap
import os
import sys
from pathlib import Path
from typing import Any

THREADS = 1024
OBJECTS = 20


def count_gil_time(folder: Path) -> None:
    with (folder / str(os.getpid())).open("w+b") as file:
        file.truncate(THREADS * 3 * 8)
        counters = (ctypes.c_int64 * (THREADS * 3)).from_buffer(mmap.mmap(file.fileno(), 0))
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(counters))  # threads still count while the interpreter shuts down
    ctypes.CDLL(str(folder / "gil_clock.so")).gil_clock_start(counters, THREADS)


def empty_networks() -> None:
    import torch

    from zoofleet.models import ResNet
    from zoofleet.models.detection.ssd import SSD

    embeddings, logits = torch.rand(4096, 2048), torch.rand(512, 1000)

    def classify(model: Any, images: Any) -> Any:
        count = images.shape[0]
        start = int.from_bytes(os.urandom(2)) % (4096 - count)  # equal embeddings would compress too well
        model.fc.forward = lambda features: logits[: features.shape[0]].clone()
        return model.fc(embeddings[start : start + count].clone())

    # SSDlite's 3,234 anchors. All are background, except for one for each object.
    scores, corners = torch.zeros(3234, 91), 200 * torch.rand(3234, 2)
    scores[:, 0] = 10
    scores[range(OBJECTS), range(1, OBJECTS + 1)] = 12 + torch.rand(OBJECTS)
    anchors, codes = torch.cat([corners, corners + 100], dim=1), torch.zeros(3234, 4)

    def detect(_model: Any, batch: Any, _features: Any) -> Any:
        count = len(batch.image_sizes)
        return scores.expand(count, -1, -1), codes.expand(count, -1, -1), anchors

    ResNet.forward, SSD._scores, SSD._features = classify, detect, lambda *_: {}


if "FEEDING_CLOCKS" in os.environ:
    if os.environ.get("FEEDING_BASELINE"):  # it is on PYTHONPATH, which an editable installation would hide
        sys.meta_path[:] = [finder for finder in sys.meta_path if not type(finder).__module__.startswith("_editable_")]
    count_gil_time(Path(os.environ["FEEDING_CLOCKS"]))
    if {"zoofleet", "worker"} <= set(sys.orig_argv[:6]):
        empty_networks()
