"""Runs a `zoofleet` command for each job in one process, so that Python's startup counts for no contestant."""

from __future__ import annotations

import sys

from benchmarks.headline.protocol import serve

from zoofleet._cli import app


def job(command: str, options: list[str], video: str, rate: float, out: str) -> None:
    sampling = ["--frames-per-second", str(rate)]
    if command == "submit":
        places = ["--manifest", f"{video}*", "--output-uri", out, "--output-format", "jsonl"]
    else:
        places = [video, "--out", out, "--no-annotate"]
    sys.argv = ["zoofleet", command, *places, *sampling, *options]
    try:
        app()
    except SystemExit as ended:
        if ended.code:
            raise


if __name__ == "__main__":
    serve(job)
