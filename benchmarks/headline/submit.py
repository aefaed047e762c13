"""Runs `zoofleet submit` for each job in one process, so that Python's startup counts for no contestant."""

from __future__ import annotations

import sys
from pathlib import Path

from benchmarks.headline.protocol import serve, shards_in

from zoofleet._cli import app


def job(folder: str, out: str, options: list[str]) -> None:
    if shards_in(Path(folder)):
        places = ["--manifest", f"{folder}/*.tar", "--output-uri", out, "--output-format", "parquet"]
    else:
        places = [folder, "--out", out, "--no-annotate"]
    sys.argv = ["zoofleet", "submit", *places, *options]
    try:
        app()
    except SystemExit as ended:
        if ended.code:
            raise


if __name__ == "__main__":
    serve(job)
