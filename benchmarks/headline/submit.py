"""Runs `zoofleet submit` for each job in one process, so that Python's startup counts for no contestant."""

from __future__ import annotations

import sys

from benchmarks.headline.protocol import serve

from zoofleet._cli import app


def job(folder: str, out: str, options: list[str]) -> None:
    sys.argv = ["zoofleet", "submit", folder, "--out", out, "--no-annotate", *options]
    try:
        app()
    except SystemExit as ended:
        if ended.code:
            raise


if __name__ == "__main__":
    serve(job)
