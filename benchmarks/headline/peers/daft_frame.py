"""Daft's native runner, which calls a one-thread batch function on each core."""

from __future__ import annotations

import json
from collections.abc import Iterator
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


if __name__ == "__main__":
    serve_peer(predict)
