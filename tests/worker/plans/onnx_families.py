"""Checks that ONNX Runtime loads and validates every region of the smallest float builder of each family."""

from __future__ import annotations

import argparse
import logging
import tempfile
import warnings
from pathlib import Path

import torch

from zoofleet import _catalog
from zoofleet._catalog import ModelName
from zoofleet._wire.kinds import TaskKind, kind_of
from zoofleet.models import get_model_builder
from zoofleet.worker.config import WorkerConfig
from zoofleet.worker.plans.assembly import Folds, Part, load_part, part_of
from zoofleet.worker.plans.candidates import FLOAT32
from zoofleet.worker.plans.deviation import Reference
from zoofleet.worker.plans.engines.base import Source
from zoofleet.worker.plans.engines.registry import ENGINES
from zoofleet.worker.plans.examples import examples
from zoofleet.worker.plans.regions import regions
from zoofleet.worker.runtime.cache.loading import make_runner
from zoofleet.worker.runtime.runners.plan import EXACT

FRAMES = 16


def families() -> list[str]:
    """The builder with the fewest parameters of each architecture's module."""
    smallest: dict[str, str] = {}
    for name, info in sorted(_catalog.builders().items(), key=lambda entry: entry[1].num_params):
        if info.task != "quantization":
            smallest.setdefault(get_model_builder(name).__module__, name)
    return sorted(smallest.values())


def check(builder: str, folder: Path) -> dict[str, float]:
    """Return each region's largest error as a multiple of the tolerance of EXACT.

    Regions are exported from a landscape image and checked on a portrait one.
    """
    name = ModelName.parse(f"{builder}@random")
    runner, kind = make_runner(name, torch.device("cpu"), WorkerConfig(device="cpu")), kind_of(name)
    shape_class = (FRAMES,) if kind is TaskKind.CLASSIFY_CLIP else ()
    wide, tall = (examples(runner, shape_class, 1, is_upright=is_upright) for is_upright in (False, True))
    with Folds(runner.module) as folds:
        found = regions(kind, runner.module, lambda: runner.outputs(wide, EXACT))
    reference = Reference(kind, runner.module, lambda _: runner.forward(tall, EXACT))
    errors = {}
    for index, region in enumerate(found):
        part = Part(region.path, folds.within(region.path), str(index), "onnx", region.shapes)
        source = Source(name, region, part_of(runner.module, part, FLOAT32), list)
        ENGINES["onnx"].build(source, folder / str(index))
        errors[region.path or "model"] = reference.rounding(
            region.path, load_part(runner.module, FLOAT32, part, folder, 1)
        )
    return errors


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="builders; one of each family by default")
    names = parser.parse_args().names or families()
    torch.set_num_threads(1)
    warnings.simplefilter("ignore", FutureWarning)  # from torch's exporter
    logging.disable(logging.WARNING)
    failed = []
    for name in names:
        try:
            with tempfile.TemporaryDirectory() as folder:
                errors = check(name, Path(folder))
            print(name, ", ".join(f"{path} {error:.2g}" for path, error in errors.items()), flush=True)
            if max(errors.values()) > 1:
                failed.append(name)
        except Exception as error:
            print(name, f"{type(error).__name__}: {error}"[:1500], flush=True)
            failed.append(name)
    print(f"{len(names) - len(failed)} of {len(names)} are within the tolerance of EXACT")
    raise SystemExit(f"not: {', '.join(failed)}" if failed else 0)


if __name__ == "__main__":
    main()
