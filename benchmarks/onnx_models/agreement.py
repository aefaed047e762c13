"""Compares ONNX models in a cluster with the results of transformers, timm and Ultralytics.

Each model is exported as in docs/models.md, added without options, and run as a job on 20 photos. DETR runs
with a shorter side of 384 pixels, and on two photos at its default size. The YOLO models have random weights. Fails if
a model misses its target.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import numpy as np
from benchmarks.harness.cluster import cluster
from benchmarks.onnx_models.exports import exported, parser
from scipy.optimize import linear_sum_assignment

from zoofleet import AsyncClient, Classify, Detect, Item, Preprocessing

YOLO: Final = [f"yolo11n{task}{nms}" for task in ("", "-seg", "-pose") for nms in ("", "-nms")]
CLASSIFIERS: Final = ["dinov2", "vit", "resnet18", "yolo11n-cls"]
MODELS: Final = ["detr", "detr-full-size", *CLASSIFIERS, *YOLO, "yolo26n-end2end"]
THRESHOLD: Final = 0.25
SCORE_MARGIN: Final = 0.005
"""A box this close to the threshold may be on either side of it, so it needs no partner."""

Pairs = list[tuple[dict[str, Any], Any]]


def references(path: Path, prefix: str) -> dict[str, dict[str, Any]]:
    found: dict[str, dict[str, Any]] = defaultdict(dict)
    with np.load(path) as arrays:
        for key in arrays:
            *folders, photo, field = key.split("/")
            if "".join(folders) == prefix:
                found[photo][field] = arrays[key]
    return found


async def run(client: AsyncClient, name: str, arguments: argparse.Namespace) -> Pairs:
    """Return the library's result and the cluster's for each photo."""
    folder = exported(name.removesuffix("-full-size"), arguments)
    expected = references(folder.with_suffix(".npz"), "full-size" * name.endswith("-full-size"))
    model = f"onnx_{'classifier' if name in CLASSIFIERS else 'detector'}@{name}"
    size = Preprocessing(input_size=384, max_size=640) if name == "detr" else None
    await client.add_weights(model, folder, preprocessing=size, verify=size is None)
    task: Classify | Detect = Detect(model, score_threshold=THRESHOLD, max_detections=300)
    if name in CLASSIFIERS:
        task = Classify(model, embed="embedding" in next(iter(expected.values())))
    job = await client.create_job([Item(arguments.photos / photo, photo) for photo in expected], [task])
    results = {each.item_id: each async for each in client.read_results(job.name, follow=True)}
    if errors := [each.error for each in results.values() if each.error]:
        raise SystemExit(f"{name}: {errors[0]}")
    await client.remove_weights(model)
    return [(fields, results[photo].outcome) for photo, fields in expected.items()]


def compare_classes(pairs: Pairs) -> tuple[list[str], bool]:
    words, is_met = [], True
    if "scores" in pairs[0][0]:
        same = sum(np.argsort(-theirs["scores"])[:5].tolist() == ours.labels.tolist() for theirs, ours in pairs)
        words.append(f"{same} of {len(pairs)} top-5 lists equal")
        is_met = same == len(pairs)
    if "embedding" in pairs[0][0]:
        vectors = np.array([(theirs["embedding"], ours.embedding) for theirs, ours in pairs], np.float64)
        cosine = (vectors / np.linalg.norm(vectors, axis=2, keepdims=True)).prod(axis=1).sum(axis=1).min()
        words.append(f"lowest cosine {cosine:.6f}")
        is_met = is_met and cosine >= 0.9999
    return words, is_met


def compare_boxes(pairs: Pairs) -> tuple[list[str], bool]:
    """Pair boxes of one class that are within a pixel. Unpaired boxes count on both sides."""
    unpaired = 0
    errors: dict[str, list[float]] = defaultdict(list)
    for theirs, ours in pairs:
        boxes = theirs["boxes"].clip(0, ours.image_size[::-1] * 2)  # transformers does not clip
        distances = np.abs(boxes[:, None] - ours.boxes).max(axis=2, initial=0)
        distances[theirs["labels"][:, None] != ours.labels] = np.inf
        rows, columns = linear_sum_assignment(distances.clip(max=2))
        is_close = distances[rows, columns] <= 1
        rows, columns = rows[is_close], columns[is_close]
        alone = np.concatenate([np.delete(theirs["scores"], rows), np.delete(ours.scores, columns)])
        unpaired += int((alone > THRESHOLD + SCORE_MARGIN).sum())
        errors["boxes"] += distances[rows, columns].tolist()
        errors["scores"] += np.abs(theirs["scores"][rows] - ours.scores[columns]).tolist()
        if "masks" in theirs and len(rows):
            one, other = theirs["masks"][rows], ours.masks[columns]
            errors["masks"] += ((one & other).sum(axis=(1, 2)) / (one | other).sum(axis=(1, 2))).tolist()
        if "keypoints" in theirs:
            errors["keypoints"] += np.abs(theirs["keypoints"][rows] - ours.keypoints[columns]).ravel().tolist()
    paired = len(errors["boxes"])
    pixels, score = (max(errors[name], default=np.nan) for name in ("boxes", "scores"))
    words = [f"{paired} boxes within {pixels:.2f} pixels and {score:.3f} in score, {unpaired} unpaired"]
    is_met = paired > 0 and not unpaired
    if masks := errors["masks"]:
        words.append(f"mask IoU {np.mean(masks):.3f} on average, {min(masks):.3f} at least")
        is_met = is_met and min(masks) >= 0.95
    if keypoints := errors["keypoints"]:
        words.append(f"keypoints within {max(keypoints):.2f} pixels")
        is_met = is_met and max(keypoints) <= 1
    return words, is_met


async def measure(folder: Path, arguments: argparse.Namespace) -> bool:
    """Print the table, and return whether all targets are met."""
    met = []
    async with cluster(folder, 1, arguments.threads, has_weights=True) as servers:
        print("| Model | Agreement | Target |\n|---|---|---|")
        for name in arguments.models:
            pairs = await run(servers.client, name, arguments)
            words, is_met = compare_classes(pairs) if name in CLASSIFIERS else compare_boxes(pairs)
            print(f"| {name} | {'; '.join(words)} | {'met' if is_met else 'missed'} |", flush=True)
            met.append(is_met)
    return all(met)


def main() -> None:
    options = parser(__doc__)
    options.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    options.add_argument("--threads", type=int, default=2)
    with tempfile.TemporaryDirectory() as folder:
        raise SystemExit(0 if asyncio.run(measure(Path(folder), options.parse_args())) else "a target was missed")


if __name__ == "__main__":
    main()
