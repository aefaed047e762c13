"""Ray Data, with a one-thread task on each core.

Tasks cache the model in their worker process. An actor pool would start new processes for every job, which a job of a
few seconds cannot amortize. Tasks also fuse with the read, so no pixels pass through the object store.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import ray
from benchmarks.headline.protocol import CORES, Record, serve_peer


def infer(block: dict[str, Any], weights: Path) -> dict[str, Any]:
    from benchmarks.headline.peers.torch_model import load  # the driver needs no torch

    records = load(weights).predict_encoded(block["bytes"])
    return {"path": block["path"], "record": [json.dumps(record) for record in records]}


def predict(weights: Path, folder: Path) -> Iterator[Record]:
    # The default of 200 blocks would make a task of every few photos.
    photos = ray.data.read_binary_files(str(folder), include_paths=True, override_num_blocks=2 * CORES)
    for row in photos.map_batches(infer, batch_size=None, fn_args=(weights,)).iter_rows():
        yield {"path": row["path"], **json.loads(row["record"])}


def infer_samples(block: pa.Table, weights: Path) -> pa.Table:
    from benchmarks.headline.peers.torch_model import load

    records = load(weights).predict_encoded(block["jpg"].to_pylist())
    return pa.Table.from_pylist(records).append_column("path", block["__key__"])


def predict_shards(weights: Path, shards: list[str], out: str) -> None:
    # The default decoder would put whole decoded photos into the blocks.
    samples = ray.data.read_webdataset(shards, decoder=None, override_num_blocks=len(shards))
    samples.map_batches(infer_samples, batch_size=None, batch_format="pyarrow", fn_args=(weights,)).write_parquet(out)


if __name__ == "__main__":
    ray.init(address="local", num_cpus=CORES, include_dashboard=False, _node_ip_address="127.0.0.1")
    ray.data.DataContext.get_current().enable_progress_bars = False
    serve_peer(predict, predict_shards)
