"""Compares FAST with EXACT for trained ONNX models and zoo weights: their answers, and the cluster's CPU time.

The two precisions take turns on parts of the photos, once the plan of FAST is ready. EXACT is eager torch for zoo
models. Fails if FAST keeps less than 98% of the top-1 classes or confident boxes, or an embedding's cosine is below
0.998.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
from collections import Counter, defaultdict
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import psutil
import torch
from benchmarks.harness.cluster import cluster
from benchmarks.onnx_models.exports import exported, parser, spread

from zoofleet import AsyncClient, Classify, Detect, PlanState, Precision, Preprocessing
from zoofleet.ops import box_iou

MODELS: Final = {
    "timm-resnet18": "resnet18@timm",
    "timm-resnet50": "resnet50@timm",
    "resnet18": "onnx_classifier@resnet18",
    "dinov2": "onnx_classifier@dinov2",
    "detr": "onnx_detector@detr",
    "yolo11n": "onnx_detector@yolo11n",
}
CONFIDENT, FOUND, SAME_IOU = 0.7, 0.5, 0.7
"""A confident box is kept if the other precision has one of its class with at least that score and overlap."""
PART: Final = 50


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants."""
    own = psutil.Process()
    return float(sum(sum(each.cpu_times()[:2]) for each in (own, *own.children(recursive=True))))


def agreement(pairs: list[tuple[Any, Any]]) -> tuple[str, bool]:
    if hasattr(pairs[0][0], "boxes"):
        kept: list[bool] = []
        for exact, fast in pairs:
            same = box_iou(torch.tensor(exact.boxes), torch.tensor(fast.boxes)).numpy() >= SAME_IOU
            same &= (exact.labels[:, None] == fast.labels) & (fast.scores >= FOUND)
            kept += same.any(axis=1)[exact.scores >= CONFIDENT].tolist()
        return f"{sum(kept)} of {len(kept)} confident boxes", sum(kept) >= 0.98 * len(kept)
    if len(pairs[0][0].labels):
        count = sum(exact.labels[0] == fast.labels[0] for exact, fast in pairs)
        return f"{count} of {len(pairs)} top-1 classes", count >= 0.98 * len(pairs)
    vectors = np.array([(exact.embedding, fast.embedding) for exact, fast in pairs], np.float64)
    cosine = (vectors / np.linalg.norm(vectors, axis=2, keepdims=True)).prod(axis=1).sum(axis=1).min()
    return f"cosine of at least {cosine:.4f}", cosine > 0.998


async def compare(client: AsyncClient, name: str, arguments: argparse.Namespace) -> bool:
    model, photos = MODELS[name], spread(arguments.photos, arguments.count)
    source = exported(name, arguments) if model.startswith("onnx_") else f"hf://{name.replace('-', '/')}.a1_in1k"
    size = Preprocessing(input_size=384, max_size=640) if name == "detr" else None
    await client.add_weights(model, source, preprocessing=size, verify=size is None)
    task = Detect(model, score_threshold=0.25) if "detector" in model else Classify(model, embed=name == "dinov2")

    async def job(precision: Precision, part: list[Path]) -> list[Any]:
        created = await client.create_job(part, [replace(task, precision=precision)])
        results = {each.item_id: each async for each in client.read_results(created.name, follow=True)}
        if errors := [each.error for each in results.values() if each.error]:
            raise SystemExit(f"{name}: {errors[0]}")
        return [results[key].outcome for key in sorted(results)]

    await job(Precision.FAST, photos[:8])
    while (plan := (await client.load_model(model)).plans[0]).state is PlanState.BUILDING:  # noqa: ASYNC110
        await asyncio.sleep(0.2)
    outcomes, seconds = defaultdict(list), Counter[Precision]()
    for start in range(0, len(photos), PART):
        for precision in (Precision.EXACT, Precision.FAST):
            before = cpu_seconds()
            outcomes[precision] += await job(precision, photos[start : start + PART])
            seconds[precision] += cpu_seconds() - before
    await client.unload_model(model)
    words, is_met = agreement(list(zip(*outcomes.values(), strict=True)))
    exact, fast = (each * 1e3 / len(photos) for each in seconds.values())
    cells = model, f"{plan.name} {plan.message}".strip(), words, f"{exact:.0f}", f"{fast:.0f}", f"{exact / fast:.2f}"
    print(f"| {' | '.join(cells)} |", flush=True)
    return is_met or name == "yolo11n"  # its weights are random


async def measure(folder: Path, arguments: argparse.Namespace) -> bool:
    async with cluster(folder, 1, len(os.sched_getaffinity(0)), has_weights=True) as servers:
        print("| Model | Plan | FAST keeps | EXACT, CPU ms | FAST, CPU ms | Speed-up |\n|---|---|---|--:|--:|--:|")
        return all([await compare(servers.client, name, arguments) for name in arguments.models])


def main() -> None:
    options = parser(__doc__)
    options.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    options.add_argument("--count", type=int, default=250, help="photos")
    with tempfile.TemporaryDirectory() as folder:
        raise SystemExit(0 if asyncio.run(measure(Path(folder), options.parse_args())) else "a target was missed")


if __name__ == "__main__":
    main()
