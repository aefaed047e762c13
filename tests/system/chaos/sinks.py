"""Kills the scheduler while it writes outputs, and has others' tools read them: `python -m tests.system.chaos.sinks`.

Three jobs of detections are written at once, one in each format. Each time that a part has come, the process gets
SIGKILL at a random moment, and is started again. In the end pandas, DuckDB and pycocotools must find each result once
in the parts that `manifest.json` lists, and the parts in the folder must be those. Exit code 1 where that is not so.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import io
import json
import random
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterable, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any, Final

import duckdb
import numpy as np
import pandas as pd
from pycocotools.coco import COCO
from tests.support import forked
from tests.support.scheduler import queue_steps
from tests.support.scheduler.cluster import SHORT_TIMEOUTS, Cluster
from tests.support.waiting import until

from zoofleet._local.redis_server import RedisServer
from zoofleet._values.results import Detections
from zoofleet.v1 import jobs_pb2, vision_pb2

_FORMATS: Final = {
    "jsonl": jobs_pb2.Output.FORMAT_JSONL,
    "parquet": jobs_pb2.Output.FORMAT_PARQUET,
    "coco": jobs_pb2.Output.FORMAT_COCO,
}
_PART_BYTES: Final = 20_000
_PATIENCE: Final = 300.0


def make_results(count: int, rng: random.Random) -> list[vision_pb2.Result]:
    """Make detections whose items are numbered, each with an object at least."""
    results = []
    for number in range(count):
        objects = rng.randint(1, 4)
        corners = np.array([[rng.randint(0, 99), rng.randint(0, 99)] for _ in range(objects)], dtype=np.float32)
        found = Detections(
            image_size=(200, 200),
            boxes=np.concatenate([corners, corners + 50], axis=1),
            scores=np.full(objects, 0.5, dtype=np.float32),
            labels=np.ones(objects, dtype=np.int64),
            categories=("person",) * objects,
        )
        results.append(vision_pb2.Result(item_id=str(number), model=queue_steps.DETECTOR, detections=found.to_proto()))
    return results


def _listed(folder: Path) -> list[Path]:
    """The parts that the manifest lists, whose bytes must be what it says."""
    paths = []
    for part in json.loads((folder / "manifest.json").read_text())["parts"]:
        paths.append(folder / part["name"])
        if hashlib.sha256(paths[-1].read_bytes()).hexdigest() != part["sha256"]:
            raise ValueError(f"{paths[-1]} is not what the manifest says")
    return paths


def _read_coco(parts: Sequence[Path]) -> Iterable[int]:
    """Load the detections as results of a data set of all images, and return the images of `images-*.jsonl`."""
    beside = [path.parent / path.name.replace("part-", "images-").replace(".json", ".jsonl") for path in parts]
    images = [json.loads(line)["image_id"] for path in beside for line in path.read_text().splitlines()]
    truth = COCO()
    truth.dataset = {"images": [{"id": image} for image in set(images)], "annotations": [], "categories": [{"id": 1}]}
    truth.createIndex()
    found = truth.loadRes([row for path in parts for row in json.loads(path.read_text())])
    if {row["image_id"] for row in found.dataset["annotations"]} != set(images):
        raise ValueError("pycocotools finds detections of other images")
    return images


READERS: Final[dict[str, tuple[str, Callable[[Sequence[Path]], Iterable[Any]]]]] = {
    "pandas, JSON Lines": ("jsonl", lambda parts: pd.concat(pd.read_json(path, lines=True) for path in parts).item),
    "pandas, Parquet": ("parquet", lambda parts: pd.concat(pd.read_parquet(path) for path in parts)["item"]),
    "DuckDB, JSON Lines": (
        "jsonl",
        lambda parts: [row[0] for row in duckdb.read_json([str(path) for path in parts]).select("item").fetchall()],
    ),
    "DuckDB, Parquet": (
        "parquet",
        lambda parts: [row[0] for row in duckdb.read_parquet([str(path) for path in parts]).select("item").fetchall()],
    ),
    "pycocotools": ("coco", _read_coco),
}
"""By what reads them: the format, and what returns the items of these parts."""


def problems(directory: Path, count: int) -> list[str]:
    """Say what is wrong with the outputs in a directory's folders, each of `count` results."""
    found = []
    for reader, (name, read) in READERS.items():
        try:
            parts = _listed(directory / name)
            with redirect_stdout(io.StringIO()):  # pycocotools says what it does
                items = sorted(int(item) for item in read(parts))
        except ValueError as error:
            found.append(f"{reader}: {error}")
            continue
        if items != list(range(count)):
            found.append(f"{reader}: {len(items)} results of {len(set(items))} items, not {count}")
        if sorted((directory / name).glob("part-*")) != parts:
            found.append(f"{name}: there are parts that the manifest does not list")
    return found


def _spoil(directory: Path, *, double: bool) -> None:
    """Change the outputs as a writer would that was not careful: a part that is missing, or listed twice."""
    for name in _FORMATS:
        path = directory / name / "manifest.json"
        manifest = json.loads(path.read_text())
        parts = manifest["parts"]
        manifest["parts"] = [*parts, parts[0]] if double else parts[1:]
        path.write_text(json.dumps(manifest))


async def run(directory: Path, kills: int, results: Sequence[vision_pb2.Result], rng: random.Random) -> None:
    """Have three outputs written by a scheduler that is killed so often."""
    with RedisServer(directory / "redis") as redis:
        cluster = Cluster(redis, directory, **SHORT_TIMEOUTS)
        try:
            for name, output_format in _FORMATS.items():
                output = jobs_pb2.Output(uri=(directory / name).as_uri(), format=output_format)
                await queue_steps.put_results(cluster.store, results, output, _PART_BYTES)

            def written() -> int:
                return sum(1 for name in _FORMATS for _ in (directory / name).glob("part-*"))

            async def complete() -> bool:
                return all((directory / name / "manifest.json").is_file() for name in _FORMATS)

            for _ in range(kills):
                before = written()
                process, _ = await cluster.start_process(output_prefixes=[directory.as_uri()])

                async def further(before: int = before) -> bool:
                    return written() > before

                await until(further, _PATIENCE)
                await asyncio.sleep(rng.random() / 2)
                process.kill()
                process.wait()
            halves = sum(1 for name in _FORMATS for _ in (directory / name).glob(".zoofleet-*"))
            print(f"{kills} kills after {written()} parts; {halves} files were left half written", flush=True)
            if await complete():
                raise SystemExit("the outputs were complete before the last kill: take more results")
            await cluster.start_process(output_prefixes=[directory.as_uri()])
            await until(complete, _PATIENCE)
        finally:
            await cluster.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--results", type=int, default=20_000, help="of each job")
    parser.add_argument("--seed", type=int, default=1, help="chooses the moments")
    arguments = parser.parse_args()
    forked.install()
    rng = random.Random(arguments.seed)
    directory = Path(tempfile.mkdtemp(prefix="zoofleet-sinks-"))
    asyncio.run(run(directory, arguments.kills, make_results(arguments.results, rng), rng))
    if found := problems(directory, arguments.results):
        print("\n".join(found), f"the outputs are in {directory}", sep="\n")
        return 1
    print(f"{', '.join(READERS)}: each of {arguments.results} results once")
    for double in (True, False):  # the readers must see what they are there to see
        copy = directory / f"spoilt-{double}"
        for name in _FORMATS:
            shutil.copytree(directory / name, copy / name)
        _spoil(copy, double=double)
        seen = "".join(problems(copy, arguments.results))
        if blind := [reader for reader in READERS if f"{reader}: " not in seen]:
            print(f"not seen by {blind}: a part that was {'listed twice' if double else 'missing'}")
            return 1
    shutil.rmtree(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
