"""Copies of an `--out` folder's `results.jsonl` in other formats."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from zoofleet import Client, Detect, Infer, Task
from zoofleet._catalog import ModelName
from zoofleet._cli.options import Format
from zoofleet._outputs import csv_copy
from zoofleet._outputs.base import Layout
from zoofleet._outputs.coco import Coco
from zoofleet._outputs.json_lines import JsonLines
from zoofleet._outputs.records import RESERVED_KEYS
from zoofleet._outputs.updates.earlier_outputs import RESULTS_FILE
from zoofleet._outputs.updates.result_file import ResultFile, naming
from zoofleet._terminal.console import counted, escape, stdout, warn
from zoofleet._values.columns import Column
from zoofleet.errors import InvalidArgumentError
from zoofleet.v1 import vision_pb2

PARQUET_FILE: Final = "results.parquet"
_CSV_FILE: Final = "results.csv"
_SPREADSHEET_ROWS: Final = 2**20 - 1
_COCO_FOLDER: Final = "coco"
_COCO_FILES: Final = {False: ("results.json", "images.jsonl"), True: ("videos.json",)}
"""The files for images and for frames, in the order of `Coco.encode`. Errors stay in `results.jsonl`."""


def can_write(form: Format | None, tasks: Sequence[Task]) -> bool:
    """Return whether a copy can be written, and warn if not. Releases ran such jobs, so they are no error."""
    if form is Format.PARQUET and find_spec("pyarrow") is None:
        warn(f"{PARQUET_FILE} requires pyarrow; writing only {RESULTS_FILE}. Run pip install '.[parquet]' in a clone")
        return False
    if form is Format.COCO and [type(task) for task in tasks] != [Detect]:
        warn(f"--output-format has no effect: coco needs a single detection model; writing only {RESULTS_FILE}")
        return False
    if form is Format.CSV and any(isinstance(task, Infer) or getattr(task, "embed", False) for task in tasks):
        warn(f"{_CSV_FILE} has no embeddings or tensors; they are in {RESULTS_FILE}")
    return True


def update(folder: Path, form: Format | None, client: Client, tasks: Sequence[Task], tenant: str) -> None:
    """Convert a folder's results once they are merged and closed. Warn about copies in other formats.

    Raises:
        FailedPreconditionError: another run has begun to write the results.
        InvalidArgumentError: Parquet cannot hold the values of a pass-through column.
    """
    if form is Format.PARQUET:
        _write_parquet(folder)
    elif form is Format.CSV:
        _write_csv(folder)
    elif form is Format.COCO:
        _write_coco(folder, client, tasks[0].model, tenant)
    warn_if_outdated(folder, form)


def _write_coco(folder: Path, client: Client, model: str, tenant: str) -> None:
    name, task = ModelName.parse(model), vision_pb2.Task()
    task.model = str(name)
    if name.is_custom:
        weights = client.get_weights(model, tenant=tenant)
        task.model, task.category_ids[:] = weights.pinned_model, weights.category_ids
    with ResultFile(folder / RESULTS_FILE), naming(folder / _COCO_FOLDER):
        lines = JsonLines().decode(lambda each: (folder / each).open("rb"), RESULTS_FILE)
        records = [each for each in lines if each.get("model") == task.model]  # a merged folder may have other models
        (folder / _COCO_FOLDER).mkdir(exist_ok=True)
        for of_frames, names in _COCO_FILES.items():
            chosen = [each for each in records if ("item" not in each) == of_frames]
            keys = dict.fromkeys(key for each in chosen for key in each if not isinstance(each[key], datetime))
            columns = [Column(key) for key in keys if key not in RESERVED_KEYS]
            contents = Coco().encode(chosen, Layout([task], columns, of_frames=of_frames)).values()
            for target, data in zip((folder / _COCO_FOLDER / each for each in names), contents, strict=False):
                if chosen:
                    (partial := target.with_suffix(".part")).write_bytes(data)
                    partial.replace(target)
                    stdout().print(escape(f"COCO → {target}"), soft_wrap=True)
                else:
                    target.unlink(missing_ok=True)


def _write_parquet(folder: Path) -> None:
    import pyarrow as pa

    from zoofleet._outputs.parquet_copy import write_copy

    target = folder / PARQUET_FILE
    try:
        with _replacing(target) as partial, partial.open("wb") as file:
            count = write_copy(folder / RESULTS_FILE, file)
    except pa.ArrowException as error:
        raise InvalidArgumentError(f"cannot write {target}: {error}; use --output-uri instead of --out") from None
    stdout().print(escape(f"{counted(count, 'row')} → {target}"), soft_wrap=True)


def _write_csv(folder: Path) -> None:
    target = folder / _CSV_FILE
    try:
        # Excel needs the byte order mark to recognize UTF-8.
        with (
            _replacing(target) as partial,
            partial.open("w", encoding="utf-8-sig", errors="backslashreplace", newline="") as file,
        ):
            count = csv_copy.write_copy(folder / RESULTS_FILE, file)
    except ValueError as error:
        raise InvalidArgumentError(f"cannot convert {folder / RESULTS_FILE} to CSV: {error}") from None
    stdout().print(escape(f"{counted(count, 'row')} → {target}"), soft_wrap=True)
    if count > _SPREADSHEET_ROWS:
        warn(f"spreadsheets open only the first {_SPREADSHEET_ROWS:,} rows of {target}")


@contextmanager
def _replacing(target: Path) -> Iterator[Path]:
    """Lock the folder's results, and yield the path of a file that replaces a copy after the block."""
    partial = target.with_name(f".{target.name}.part")
    with ResultFile(target.with_name(RESULTS_FILE)), naming(target):
        try:
            yield partial
            partial.replace(target)
        finally:
            partial.unlink(missing_ok=True)


def warn_if_outdated(folder: Path, updated: Format | None = None) -> None:
    """Warn if a folder has a copy that this run does not update."""
    coco = [f"{_COCO_FOLDER}/{names[0]}" for names in _COCO_FILES.values()]
    for form, name in (
        (Format.PARQUET, PARQUET_FILE),
        (Format.CSV, _CSV_FILE),
        *((Format.COCO, each) for each in coco),
    ):
        if form is not updated and (folder / name).exists():
            warn(f"{folder / name} is from an earlier run; submit --output-format {form.name.lower()} updates it")
