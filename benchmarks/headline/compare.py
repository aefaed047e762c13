"""Measures the main job, a folder of JPEGs to results, beside a DataLoader loop, Ray Data, Daft and ONNX Runtime.

All contestants get the same photos and weights, are warmed up, and take turns. The first run installs the peers and
caches mosaics, ONNX exports and plans in build/headline-peers, or in $BENCH_PEERS.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from datetime import date
from itertools import cycle, groupby, islice
from pathlib import Path
from typing import Any

import psutil
from benchmarks.harness.machine import Machine
from benchmarks.headline import inputs
from benchmarks.headline.contestants import Contestant, Program, program, zoofleet_up
from benchmarks.headline.protocol import CORES, DETECTOR, EMPTY, Record
from benchmarks.headline.report import DAFT, DATALOADER, DEFAULT, FAST, NAMES, RAY, SCRIPT, tables

from zoofleet import Client, PlanState

HERE = Path(__file__).parent
PEERS = {DATALOADER: "dataloader_loop", RAY: "ray_data", DAFT: "daft_frame", SCRIPT: "onnx_script"}


@dataclass(frozen=True, slots=True)
class Row:
    """A model and a size of photo. A job has whole copies of `photos_per_core` photos for each core."""

    title: str
    model: str
    photos_per_core: int
    is_large: bool = False
    fast_target: float = 1.0


ROWS = {
    "mobilenet-web": Row("MobileNetV3-Large, web", "mobilenet_v3_large", 64),
    "mobilenet-12mp": Row("MobileNetV3-Large, 12 MP", "mobilenet_v3_large", 8, is_large=True),
    "resnet-web": Row("ResNet-50, web", "resnet50", 16),
    "resnet-12mp": Row("ResNet-50, 12 MP", "resnet50", 8, is_large=True),
    "retinanet-web": Row("RetinaNet, web", DETECTOR, 2, fast_target=1.5),
    "empty-web": Row("Empty model, web", EMPTY, 250),
}
DEFAULT_TARGET = 1.5
TIE = 1e-4


@contextmanager
def zoofleet(model: str, submit: Program, sample: Path, cache: Path) -> Iterator[tuple[dict[str, Contestant], str]]:
    """Start a cluster for one model, and yield its contestants and plans once those are ready."""
    environment = {"ZOOFLEET_PLAN_CACHE": str(cache / "plans")}
    if model == EMPTY:
        environment |= {"PYTHONPATH": str(HERE / "empty_model"), "ZOOFLEET_EXACT_ENGINE": "eager"}
    name = f"{'resnet50' if model == EMPTY else model}@random"
    with zoofleet_up(submit.log.with_name("up.log"), environment) as (up, address), Client(address) as client:
        options = ["--address", address, "--model", name]
        if model == DETECTOR:
            options += ["--score-threshold", "0.05", "--max-detections", "300"]  # torchvision's
        fast = Contestant(submit, {"options": [*options, "--precision", "fast"]}, [up])
        default = Contestant(submit, {"options": options}, [up])
        if model == EMPTY:
            yield {DEFAULT: default}, ""
            return
        # FAST asks for its plan with the first item, the default precision after enough work.
        for count, contestant in enumerate((fast, default), 1):
            while len(client.load_model(name).plans) < count:
                contestant.run(sample)
            while any(plan.state is PlanState.BUILDING for plan in client.load_model(name).plans):
                time.sleep(1)
        plans = "; ".join(
            f"{who}: {plan.name}" + (f" (search failed: {plan.message})" if plan.state is PlanState.FAILED else "")
            for who, plan in zip((FAST, DEFAULT), client.load_model(name).plans, strict=True)
        )
        print(f"{model}: {plans}", flush=True)
        yield {FAST: fast, DEFAULT: default}, plans


def first_half(photos: Sequence[Path], folder: Path) -> Path:
    """Return a folder for warm-up jobs."""
    return inputs.folder_of(photos[: (len(photos) + 1) // 2], 1, folder)


def agrees(record: Record, reference: Record) -> bool:
    """Return whether the best labels are equal. Random weights make ties, and then the best scores must be equal."""
    best = reference["scores"][:2]
    if len(best) == 2 and best[0] - best[1] < TIE and record["scores"]:
        return abs(record["scores"][0] - best[0]) < TIE
    return record["labels"][:1] == reference["labels"][:1]


def measure(
    row: Row, contestants: Mapping[str, Contestant], photos: Sequence[Path], arguments: argparse.Namespace, work: Path
) -> dict[str, Any]:
    """Warm up the contestants, size their jobs, and run the rounds."""
    folders, rounds, records = {}, {name: [] for name in contestants}, {}
    for name, contestant in contestants.items():
        contestant.run(first_half(photos, work / "half"))
        copies = 1
        if row.model != DETECTOR:  # its job is long enough already
            trial, _ = contestant.run(inputs.folder_of(photos, 1, work / "1"))
            copies = max(1, round(arguments.seconds / trial.seconds))
        folders[name] = inputs.folder_of(photos, copies, work / str(copies))
    os.sync()  # or the kernel would write the copies during a measurement
    for number in range(arguments.rounds):
        for name in list(contestants)[:: -1 if number % 2 else 1]:
            taken, results = contestants[name].run(folders[name])
            rounds[name].append({field: round(value, 3) for field, value in asdict(taken).items()})
            records[name] = results[: len(photos)]
            print(
                f"{row.title}, {name}: {taken.images} photos in {taken.seconds:.1f} s, "
                f"{1000 * taken.cpu_seconds / taken.images:.1f} CPU ms each",
                flush=True,
            )
    reference = next(name for name in (DATALOADER, RAY, *contestants) if name in contestants)
    figures = {}
    for name in contestants:
        same = sum(map(agrees, records[name], records[reference])) / len(photos)
        figures[name] = {"rounds": rounds[name], "agreement": round(same, 3)}
        if same < 0.9:
            print(f"warning: {name} agrees with {reference} on only {same:.0%} of the photos", file=sys.stderr)
    return figures


def photos_of(row: Row, arguments: argparse.Namespace, cache: Path) -> list[Path]:
    count = arguments.photos_per_row or row.photos_per_core * CORES
    found = sorted(path for path in arguments.photos.glob("*") if path.suffix.lower() in (".jpg", ".jpeg"))
    if not found:
        raise SystemExit(f"{arguments.photos} has no JPEG files")
    return inputs.mosaics(found, count, cache) if row.is_large else list(islice(cycle(found), count))


def run(arguments: argparse.Namespace, results: dict[str, Any]) -> None:
    """Measure the selected rows into `results`, and save them after each row."""
    if others := [name for name, stats in psutil.net_if_stats().items() if stats.isup and name != "lo"]:
        raise SystemExit(f"the peers must have no network, but {others[0]} is up; use scripts/bench headline")
    python, cache = arguments.peers / "bin" / "python", arguments.peers / "cache"
    cache.mkdir(exist_ok=True)
    rows = {key: row for key, row in ROWS.items() if re.search(arguments.rows, key)}
    names = [name for name in NAMES if re.search(arguments.contestants, name, re.IGNORECASE)]
    if not rows or not names:
        raise SystemExit(f"nothing matches; the rows are {', '.join(ROWS)}, and the contestants {', '.join(NAMES)}")
    photos = {key: photos_of(row, arguments, cache) for key, row in rows.items()}
    for model in sorted({row.model for row in rows.values()} - {EMPTY}):
        inputs.export(cache / f"{model}.pt", python)
    with tempfile.TemporaryDirectory(prefix="headline-") as folder, ExitStack() as programs:
        work = Path(folder)
        submit = programs.enter_context(program(sys.executable, "submit", work))
        peers = {
            name: programs.enter_context(program(python, f"peers.{module}", work))
            for name, module in PEERS.items()
            if name in names and not arguments.prepare
        }
        for model, group in groupby(rows, lambda key: rows[key].model):
            keys = list(group)
            with ExitStack() as cluster:
                ours, plans = {}, ""
                if {FAST, DEFAULT} & {*names}:
                    sample = first_half(photos[keys[0]], work / model)
                    ours, plans = cluster.enter_context(zoofleet(model, submit, sample, cache))
                job = {"weights": str(cache / f"{model}.pt")}
                everyone = ours | {name: Contestant(peer, job) for name, peer in peers.items()}
                entered = (DEFAULT, RAY, DAFT) if model == EMPTY else NAMES
                contestants = {name: everyone[name] for name in names if name in entered and name in everyone}
                if arguments.prepare or not contestants:
                    continue
                for key in keys:
                    results[key] = {
                        "title": rows[key].title,
                        "date": date.today().isoformat(),
                        "machine": str(Machine.here()),
                        "plans": plans,
                        "targets": {FAST: rows[key].fast_target, DEFAULT: DEFAULT_TARGET},
                        "contestants": measure(rows[key], contestants, photos[key], arguments, work / key),
                    }
                    arguments.json.write_text(json.dumps(in_order(results), indent=1) + "\n")


def in_order(results: Mapping[str, Any]) -> dict[str, Any]:
    return {key: results[key] for key in ROWS if key in results}


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench headline", description=__doc__)
    parser.add_argument("photos", type=Path, nargs="?", help="folder of web-size JPEGs; omit it to print saved results")
    parser.add_argument("--rows", default="", help=f"regular expression that selects among {', '.join(ROWS)}")
    parser.add_argument("--contestants", default="", help=f"regular expression that selects among {', '.join(NAMES)}")
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=2, metavar="N")
    parser.add_argument("--seconds", type=float, default=5.0, help="approximate duration of a classifier's job")
    parser.add_argument("--photos-per-row", type=int, metavar="N", help="number of distinct photos in each row")
    parser.add_argument("--prepare", action="store_true", help="only make the mosaics, ONNX exports and plans")
    parser.add_argument(
        "--json", type=Path, default=Path("docs/data/headline.json"), help="results file; measured rows are replaced"
    )
    parser.add_argument("--peers", type=Path, required=True, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    results = json.loads(arguments.json.read_text()) if arguments.json.exists() else {}
    if arguments.photos is not None:
        run(arguments, results)
    elif arguments.prepare or not results:
        parser.error("give a folder of photos")
    if results and not arguments.prepare:
        print(f"\n{tables(in_order(results))}")


if __name__ == "__main__":
    main()
