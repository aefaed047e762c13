"""Copies of an `--out` folder's `results.jsonl` in other formats."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from zoofleet import Client, Detect, OutputFormat, Task
from zoofleet._catalog import ModelName
from zoofleet._cli.console import counted, escape, stdout, warn
from zoofleet._outputs.base import Layout
from zoofleet._outputs.coco import Coco
from zoofleet._outputs.json_lines import JsonLines
from zoofleet._outputs.records import RESERVED_KEYS
from zoofleet._outputs.updates.earlier_outputs import RESULTS_FILE
from zoofleet._outputs.updates.result_file import ResultFile, naming
from zoofleet._values.columns import Column
from zoofleet.errors import InvalidArgumentError
from zoofleet.v1 import vision_pb2

PARQUET_FILE: Final = "results.parquet"
_COCO_FOLDER: Final = "coco"
_COCO_FILES: Final = {False: ("results.json", "images.jsonl"), True: ("videos.json",)}
"""The files for images and for frames, in the order of `Coco.encode`. Errors stay in `results.jsonl`."""


def can_write(form: OutputFormat | None, tasks: Sequence[Task]) -> bool:
    """Return whether a copy can be written, and warn if not. Releases ran such jobs, so they are no error."""
    if form is OutputFormat.PARQUET and find_spec("pyarrow") is None:
        warn(f"{PARQUET_FILE} requires pyarrow; writing only {RESULTS_FILE}. Run pip install '.[parquet]' in a clone")
        return False
    if form is OutputFormat.COCO and [type(task) for task in tasks] != [Detect]:
        warn(f"--output-format has no effect: coco needs a single detection model; writing only {RESULTS_FILE}")
        return False
    return True


def update(folder: Path, form: OutputFormat | None, client: Client, tasks: Sequence[Task], tenant: str) -> None:
    """Convert a folder's results once they are merged and closed. Warn about copies in other formats.

    Raises:
        FailedPreconditionError: another run has begun to write the results.
        InvalidArgumentError: Parquet cannot hold the values of a pass-through column.
    """
    if form is OutputFormat.PARQUET:
        _write_parquet(folder)
    elif form is OutputFormat.COCO:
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

    target, partial = folder / PARQUET_FILE, folder / f".{PARQUET_FILE}.part"
    with ResultFile(folder / RESULTS_FILE), naming(target):
        try:
            with partial.open("wb") as file:
                count = write_copy(folder / RESULTS_FILE, file)
            partial.replace(target)
        except pa.ArrowException as error:
            raise InvalidArgumentError(f"cannot write {target}: {error}; use --output-uri instead of --out") from None
        finally:
            partial.unlink(missing_ok=True)
    stdout().print(escape(f"{counted(count, 'row')} → {target}"), soft_wrap=True)


def warn_if_outdated(folder: Path, updated: OutputFormat | None = None) -> None:
    """Warn if a folder has a copy that this run does not update."""
    coco = [f"{_COCO_FOLDER}/{names[0]}" for names in _COCO_FILES.values()]
    for form, name in ((OutputFormat.PARQUET, PARQUET_FILE), *((OutputFormat.COCO, each) for each in coco)):
        if form is not updated and (folder / name).exists():
            warn(f"{folder / name} is from an earlier run; submit --output-format {form.name.lower()} updates it")
