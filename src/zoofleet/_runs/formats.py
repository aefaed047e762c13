"""The formats of a run's output."""

from enum import Enum


class Format(Enum):
    """The values of `--output-format`: the members of `OutputFormat`, and CSV, which only the client writes."""

    JSONL = "jsonl"
    CSV = "csv"
    PARQUET = "parquet"
    COCO = "coco"
    DELTA = "delta"
