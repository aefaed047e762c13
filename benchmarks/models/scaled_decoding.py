"""Measures what scaled JPEG decoding does to answers. Run it with `scripts/bench scaled-decoding PHOTOS`.

A worker's own code runs each image from a full-size and from a scaled decode, both in eager float32. ResNet-50, with
timm's weights, which are downloaded, classifies the photos; those that are too small to be scaled are enlarged first.
The demo detector runs on held-out scenes that are enlarged four times, and on scenes that are drawn at that size. The
latter have fine textures, which alias in a detector's own resizing of a full-size decode. Fails if top-1 agrees on less
than 97 %, or an AP falls by more than 0.01.
"""

from __future__ import annotations

import argparse
import io
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
from benchmarks.models.rounding import WEIGHTS
from demo import dataset as shapes
from PIL import Image, ImageOps

from zoofleet import Precision
from zoofleet._catalog import ModelName
from zoofleet._evaluate import open_dataset
from zoofleet.models import _hub, get_model
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.engine.items import EncodedItem
from zoofleet.worker.runtime.cache.loading import make_runner, runner_of
from zoofleet.worker.runtime.runners.plan import EXACT
from zoofleet.worker.runtime.runners.runner import Runner

CPU: Final = torch.device("cpu")
DETECTOR: Final = "ssdlite320_mobilenet_v3_large@SHAPES_V1"
SEED: Final = 7
SCALE: Final = 4


def outcomes(runner: Runner[Any], data: bytes, **given: Any) -> list[Any]:
    """Return an image's outcomes from a full-size and from a scaled decode."""
    options = runner.default_options(**given)
    items = [EncodedItem([data]).prepare(runner, options, each) for each in (Precision.EXACT, Precision.FAST)]
    if items[1].reduced_size is None:
        raise SystemExit(f"an image of {items[1].image_size} pixels was not scaled")
    with torch.inference_mode():
        return [runner.finish(item, runner.forward([item], EXACT)[0], options) for item in items]


def jpeg(image: Image.Image) -> bytes:
    buffer = io.BytesIO()
    image.convert("RGB").save(buffer, "JPEG", quality=90)
    return buffer.getvalue()


def top_1_agreement(files: Sequence[Path]) -> float:
    """Print and return the share of images whose best label stays the same."""
    model = get_model("resnet50", weights=None)
    model.load_state_dict(_hub.load_state_dict(WEIGHTS.format("resnet50"), progress=False, check_hash=False))
    runner = runner_of(ModelName.parse("resnet50@random"), model, CPU, WorkerConfig(device="cpu"))
    needed = runner.min_side or 0
    agree: dict[str, list[bool]] = {"large": [], "enlarged": []}
    for index, file in enumerate(files):
        with Image.open(file) as image:
            is_large = min(image.size) >= 2 * needed
            side = needed * (2, 4, 8)[index % 3] + 16  # each scale, close to its worst case
            data = file.read_bytes() if is_large else jpeg(ImageOps.cover(image, (side, side)))
        full, scaled = outcomes(runner, data)
        agree["large" if is_large else "enlarged"].append(full.labels[0] == scaled.labels[0])
    agree["all"] = agree["large"] + agree["enlarged"]
    for name, same in agree.items():
        print(f"ResNet-50, {name} photos: the same top-1 for {sum(same)} of {len(same)}", flush=True)
    return sum(agree["all"]) / len(files)


def ap_loss(count: int, folder: Path, *, enlarge: int) -> float:
    """Print the detector's APs on scenes of `SCALE` times the size after `enlarge`, and return the largest loss."""
    shapes.write_images(folder, SEED, count, scale=SCALE // enlarge)
    dataset = open_dataset(DETECTOR, folder / "images", folder / "annotations.json")
    runner = make_runner(ModelName.parse(DETECTOR), CPU, WorkerConfig(device="cpu"))
    metrics = dataset.new_metric(), dataset.new_metric()
    for sample in dataset.samples:
        with Image.open(str(sample.media)) as image:
            data = jpeg(image.resize((enlarge * image.width, enlarge * image.height)))
        for metric, found in zip(metrics, outcomes(runner, data, score_threshold=0.0), strict=True):
            metric.add(sample, replace(found, boxes=found.boxes / enlarge, image_size=(image.height, image.width)))
    full, scaled = (metric.result().metrics for metric in metrics)
    scenes = f"{count} {'enlarged' if enlarge > 1 else 'large'} scenes"
    for name in ("box_AP", "box_AP50"):
        print(f"Demo detector, {scenes}, {name}: {full[name]:.4f} at full size, {scaled[name]:.4f} scaled")
    return max(full[name] - scaled[name] for name in ("box_AP", "box_AP50"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("photos", type=Path, help="a folder of JPEGs")
    parser.add_argument("--scenes", type=int, default=100)
    arguments = parser.parse_args()
    files = sorted(arguments.photos.glob("*.[jJ][pP]*[gG]"))
    if not files:
        parser.error(f"{arguments.photos} contains no JPEG files")
    with tempfile.TemporaryDirectory(prefix="zoofleet-scaled-") as name:
        torch.hub.set_dir(name)  # all of timm's files have one name
        loss = max(ap_loss(arguments.scenes, Path(name, str(each)), enlarge=each) for each in (SCALE, 1))
        agreement = top_1_agreement(files)
    if agreement < 0.97 or loss > 0.01:
        raise SystemExit("scaled decoding changes answers more than it may")


if __name__ == "__main__":
    main()
