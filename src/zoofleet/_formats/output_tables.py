"""Reads any output as one Arrow table. This module needs pyarrow."""

from __future__ import annotations

import json
import re
import warnings
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from itertools import islice
from typing import Any, BinaryIO, Final

import pyarrow as pa
from pyarrow import parquet as pq

from zoofleet._formats.base import Layout
from zoofleet._formats.delta_copy import Lister, Opener
from zoofleet._formats.delta_log import has_table, read_snapshot
from zoofleet._formats.earlier_outputs import RESULTS_FILE, VIDEOS_FOLDER, listed_parts
from zoofleet._formats.parquet import schema_of
from zoofleet.errors import InvalidArgumentError, NotFoundError, ZoofleetError

_BATCH: Final = 256
_CAMERA_FILE: Final = re.compile(r"(?:.*/)?\d{6}-\w+-\d{12}\.(?:jsonl|parquet)")
_CAMERA_GLOBS: Final = ("*-*-*.*", "????-??-??/*-*-*.*", "*/????-??-??/*-*-*.*")
"""The files of cameras in the folder of a day, of a stream, and of all streams."""

_BOX_KEYS: Final = {"segmentation": "masks", "track_id": "track_ids", "crop_embedding": "crop_embeddings"} | {
    key: key for key in ("crop_labels", "crop_categories", "crop_scores")
}
"""The optional keys of a COCO detection, and their columns."""
_IMAGE_KEYS: Final = frozenset({"id", "video_id", "frame_index", "file_name", "width", "height"})

Record = dict[str, Any]


class OutputReader:
    """Reads one output.

    Args:
        opener: opens its files.
        lister: lists them.
        columns: the columns to read; None for all.
    """

    def __init__(self, opener: Opener, lister: Lister, columns: Sequence[str] | None) -> None:
        self._open = opener
        self._list = lister
        self._columns = columns

    def folder(self) -> pa.Table:
        """Return the results in the folder, whatever wrote them."""
        if has_table(self._open, self._list):
            return self._delta()
        tables = [table for folder in ("", f"{VIDEOS_FOLDER}/") for table in self._job(folder)]
        is_job = bool(tables)
        for name in [RESULTS_FILE] if is_job else self._list("*.jsonl"):
            if self._exists(name) and (name == RESULTS_FILE or self._has_frames(name)):
                tables += self._file(name)
        if not tables:
            names = (name for glob in _CAMERA_GLOBS for name in self._list(glob) if _CAMERA_FILE.fullmatch(name))
            tables = [table for name in names for table in self._file(name)]
        if not tables:
            raise NotFoundError(f"it has no {RESULTS_FILE}, manifest.json, Delta table, or files of a video or camera")
        return self._joined(tables)

    def file(self, name: str) -> pa.Table:
        """Return the results in one JSON Lines or Parquet file."""
        return self._joined(self._file(name))

    def _joined(self, tables: Sequence[pa.Table]) -> pa.Table:
        """Join tables. Those of earlier releases lack columns, and JSON leaves the types of some open."""
        tables = [self._wanted(schema_of(Layout()).empty_table()), *tables]
        types = defaultdict(list)
        for field in (field for table in tables for field in table.schema):
            types[field.name].append(pa.schema([field]))
        for name, schemas in types.items():
            try:
                pa.unify_schemas(schemas, promote_options="permissive")
            except pa.ArrowException:
                tables = [_with_text(table, name) for table in tables]
        table = pa.concat_tables(tables, promote_options="permissive")
        return table if self._columns is None else table.select(self._checked(table.column_names))

    def _checked(self, names: Sequence[str]) -> Sequence[str]:
        for name in self._columns or ():
            if name not in names:
                raise InvalidArgumentError(f"it has no column {name!r}")
        return names if self._columns is None else self._columns

    def _wanted(self, table: pa.Table) -> pa.Table:
        if self._columns is None:
            return table
        return table.select([name for name in table.column_names if name in (*self._columns, "model")])

    def _exists(self, name: str) -> bool:
        try:
            self._open(name).close()
        except NotFoundError:
            return False
        return True

    def _has_frames(self, name: str) -> bool:
        """Return whether a file is one of `zoofleet video`, whose folder may also hold the user's own files."""
        with self._open(name) as file:
            line = file.readline(1024)
        return not line or re.match(rb'\{"frame": ?\d+, ?"pts":', line) is not None

    def _delta(self) -> pa.Table:
        with read_snapshot(self._open, self._list) as snapshot:
            names = self._checked(snapshot.schema.names)
            return pa.Table.from_batches(snapshot.scan(self._columns), pa.schema(map(snapshot.schema.field, names)))

    def _job(self, folder: str) -> list[pa.Table]:
        parts: Sequence[tuple[str, int | None]]
        if self._exists(f"{folder}manifest.json"):
            with self._open(f"{folder}manifest.json") as file:
                parts = [(folder + name, count) for name, count in listed_parts(file.read())]
        elif self._exists(f"{folder}_job.json"):
            warnings.warn("the output is incomplete: its job has not written manifest.json yet", stacklevel=5)
            parts = [(name, None) for name in self._list(f"{folder}part-*")]
        else:
            return []
        tables = [self._wanted(schema_of(Layout()).empty_table())]
        for name, expected in parts:
            found = self._file(name)
            if expected not in (None, count := sum(table.num_rows for table in found)):
                raise InvalidArgumentError(f"{name} has {count} results, but manifest.json lists {expected}")
            tables += found
        return tables

    def _file(self, name: str) -> list[pa.Table]:
        with _damage(name), self._open(name) as file:
            if name.endswith(".parquet"):
                reader = pq.ParquetFile(file, pre_buffer=False)
                names = self._wanted(reader.schema_arrow.empty_table()).column_names
                if "model" not in names:
                    raise ValueError("it has no column 'model'")
                return [reader.read(names, use_threads=False)]
            if name.endswith(".json"):
                return self._tables(self._coco(name, json.load(file)), schema_of(Layout()))
            if _CAMERA_FILE.fullmatch(name):
                return self._tables(map(_with_times, _lines(file)), schema_of(Layout(of_camera=True)))
            video = name.rpartition("/")[2].removesuffix(".jsonl")
            return self._tables((each for line in _lines(file) for each in _results(line, video)), schema_of(Layout()))

    def _tables(self, records: Iterator[Record], schema: pa.Schema) -> list[pa.Table]:
        """Convert records. Keys that the schema lacks, such as pass-through columns, get the type of their values."""
        tables = [self._wanted(schema.empty_table())]
        known = tables[0].schema
        while batch := list(islice(records, _BATCH)):
            table = pa.Table.from_pylist(batch, known)
            for name in dict.fromkeys(name for record in batch for name in record):
                if name not in known.names and (self._columns is None or name in self._columns):
                    table = table.append_column(name, _inferred([record.get(name) for record in batch]))
            tables.append(table)
        return tables

    def _coco(self, name: str, content: Any) -> Iterator[Record]:
        """Yield a record per image or frame of a part, as the other formats have them."""
        folder, _, number = name.removesuffix(".json").rpartition("part-")
        with self._open(f"{folder}errors-{number}.jsonl") as file:
            errors = list(_lines(file))
        detections = defaultdict(list)
        for row in content["annotations"] if isinstance(content, dict) else content:
            detections[row["image_id"]].append(row)
        if isinstance(content, dict):
            videos = {video["id"]: video["name"] for video in content["videos"]}
            categories = {category["id"]: category["name"] for category in content["categories"]}
            for image in content["images"]:
                found = _detected(detections[image["id"]])
                rest = {key: value for key, value in image.items() if key not in _IMAGE_KEYS}
                yield (
                    found
                    | rest
                    | {
                        "video": videos[image["video_id"]],
                        "frame": image["frame_index"],
                        "image_id": image["id"],
                        "image_size": [image["height"], image["width"]],
                        "categories": [categories[each] for each in found["category_ids"]],
                    }
                )
        else:
            failed, seen = {error["item"] for error in errors}, set()
            with self._open(f"{folder}images-{number}.jsonl") as file:
                for image in (image for image in _lines(file) if image["item"] not in failed):
                    if image["image_id"] in seen and detections[image["image_id"]]:
                        raise ValueError(f"several items have image_id {image['image_id']}, so their boxes are mixed")
                    seen.add(image["image_id"])
                    yield image | _detected(detections[image["image_id"]])
        yield from errors


def _detected(rows: Sequence[Record]) -> Record:
    boxes = (row["bbox"] for row in rows)
    record: Record = {
        "task": "detect",
        "category_ids": [row["category_id"] for row in rows],
        "scores": [row["score"] for row in rows],
        "boxes": [[x, y, round(x + width, 2), round(y + height, 2)] for x, y, width, height in boxes],
    }
    for key, name in _BOX_KEYS.items():
        if rows and key in rows[0]:
            record[name] = [row[key] for row in rows]
    if rows and "keypoints" in rows[0]:
        flat = (row["keypoints"] for row in rows)
        record["keypoints"] = [[each[start : start + 3] for start in range(0, len(each), 3)] for each in flat]
    return record


def _lines(file: BinaryIO) -> Iterator[Record]:
    for number, line in enumerate(file, 1):
        try:
            record = json.loads(line)
        except ValueError:
            # A run that is killed, or still writing, leaves an incomplete line.
            if not line.strip() or re.fullmatch(rb'\{("[^\r\n]*)?|\{"frame":[^\r\n]*\n', line):
                continue
            record = None
        if not isinstance(record, dict) or not record.keys() & {"item", "video", "frame", "stream"}:
            raise ValueError(f"line {number} is not a result")
        yield record


def _results(line: Record, video: str) -> list[Record]:
    """Return a line as one record per result. The command line writes all results of a frame on one line."""
    if "frame" not in line or "model" in line or "results" not in line:
        return [line]
    results = line.pop("results")
    return [_with_times({"video": video} | line | result) for result in results or [{}]]


def _with_times(record: Record) -> Record:
    for fields, key in ((record, "time"), *((record.get("outage") or {}, key) for key in ("start", "end"))):
        if isinstance(fields.get(key), str) and re.fullmatch(r"[\d-]{10}T[\d:.]{15}Z", fields[key]):
            fields[key] = datetime.fromisoformat(fields[key])
    return record


def _inferred(values: list[Any]) -> pa.Array:
    try:
        return pa.array(values)
    except (pa.ArrowException, OverflowError):
        return _as_text(values)


def _as_text(values: Iterable[Any]) -> pa.Array:
    texts = (each if each is None or isinstance(each, str) else json.dumps(each, default=str) for each in values)
    return pa.array(texts, pa.string())


def _with_text(table: pa.Table, name: str) -> pa.Table:
    if name not in table.column_names:
        return table
    return table.set_column(table.column_names.index(name), name, _as_text(table[name].to_pylist()))


@contextmanager
def _damage(name: str) -> Iterator[None]:
    try:
        yield
    except ZoofleetError:
        raise
    except (pa.ArrowException, OSError, ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        raise InvalidArgumentError(f"{name} is damaged, or is not a file of results: {str(error)[:200]}") from None
