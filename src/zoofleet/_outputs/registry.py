"""The implementations of the output formats in `_formats.py`, except Delta tables and datasets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from zoofleet._formats import Format as Declared
from zoofleet._outputs.base import FileFormat, Format
from zoofleet._outputs.coco import Coco
from zoofleet._outputs.csv_copy import CsvFile
from zoofleet._outputs.json_lines import JsonLines, JsonLinesFile
from zoofleet._outputs.parquet import Parquet, ParquetFile
from zoofleet.v1 import jobs_pb2

FORMATS: Final[Mapping[int, Format]] = {
    jobs_pb2.Output.FORMAT_JSONL: JsonLines(),
    jobs_pb2.Output.FORMAT_PARQUET: Parquet(),
    jobs_pb2.Output.FORMAT_COCO: Coco(),
}
"""The formats of numbered parts, keyed by their `Output.Format` enum value."""

FILE_FORMATS: Final[Mapping[Declared, FileFormat]] = {
    Declared.JSONL: JsonLinesFile(),
    Declared.CSV: CsvFile(),
    Declared.PARQUET: ParquetFile(),
}
"""The formats of single files."""


def format_of(name: str) -> Format:
    """Return the output format that matches the suffix of the file `name`, or JSON Lines if none does."""
    return next((each for each in FORMATS.values() if name.endswith(f".{each.suffix}")), JsonLines())
