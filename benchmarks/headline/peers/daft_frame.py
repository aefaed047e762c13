"""Daft's native runner, which calls a one-thread batch function on each core."""

from __future__ import annotations

import json
import tarfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import daft
from benchmarks.headline.peers.torch_model import load
from benchmarks.headline.protocol import Record, serve_peer


def predict(weights: Path, folder: Path) -> Iterator[Record]:
    model = load(weights)

    @daft.func.batch(return_dtype=daft.DataType.string(), batch_size=model.batch_size)
    def infer(photos: daft.Series) -> list[str]:
        return [json.dumps(record) for record in model.predict_encoded(photos.to_pylist())]

    frame = daft.from_glob_path(f"{folder}/*").with_column("photo", daft.col("path").download())
    for row in frame.select("path", infer(daft.col("photo")).alias("record")).iter_rows():
        yield {"path": row["path"], **json.loads(row["record"])}


def predict_shards(weights: Path, shards: list[str], out: str) -> None:
    """Read with `tarfile`: `daft.read_webdataset` is several times slower, and deadlocks with a scan on every core."""
    model, types = load(weights), daft.DataType
    fields = {"path": types.string(), "labels": types.list(types.int64()), "scores": types.list(types.float64())}

    @daft.func(return_dtype=types.struct(fields))
    def infer(path: str) -> Iterator[Record]:
        with tarfile.open(path) as shard:
            members = iter(shard)
            while photos := {each.name: shard.extractfile(each).read() for each in islice(members, model.batch_size)}:
                for name, record in zip(photos, model.predict_encoded(list(photos.values())), strict=True):
                    yield {"path": name, **record}

    frame = daft.from_pydict({"shard": shards}).into_batches(1).select(infer(daft.col("shard")).alias("record"))
    frame.select(daft.col("record").unnest()).write_parquet(out)


if __name__ == "__main__":
    serve_peer(predict, predict_shards)
