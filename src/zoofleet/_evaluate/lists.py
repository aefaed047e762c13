"""Reads a list of files with their classes: a manifest such as `labels.csv`, or a DataFrame."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, TypeAlias

from zoofleet._client.data_frames import copied_frame, image_column_of, is_table
from zoofleet._client.items import Uri
from zoofleet._evaluate.files import by_stem, listed
from zoofleet._evaluate.shards import LABEL_NAMES, LabeledItems, class_of
from zoofleet._portable import path_of
from zoofleet._values.columns import values_of
from zoofleet._wire.locations import is_uri, to_uri
from zoofleet._wire.logins import without_login
from zoofleet.errors import InvalidArgumentError, InvalidMediaError, ZoofleetError
from zoofleet.v1 import jobs_pb2

_WHOLE_NUMBER: Final = re.compile(r"(-?\d+)\.0+")
"""Matches an index as pandas writes it in a column with missing values."""

_Row: TypeAlias = tuple[str, str, object]
"""A row's name, the path or URI of its file, and its label. A row without a usable file has an empty path."""


def list_among(images: Any, annotations: Any) -> tuple[Any, Path | None]:
    """Return the list of labels among `open_dataset`'s arguments, or None, and the folder of its files if given."""
    if annotations is None:
        return (images if _is_list(images) else None), None
    return (annotations, Path(images)) if not is_table(images) and _is_list(annotations) else (None, None)


def _is_list(given: Any) -> bool:
    if is_table(given):
        return True
    from zoofleet._inputs.formats import is_list, is_shard, is_tar  # the package is slow to import

    location = os.fspath(given)
    if os.path.isdir(location) or is_tar(location) or not is_shard(location):  # noqa: PTH112 - never raises
        return is_list(location) and not os.path.isdir(location)  # noqa: PTH112
    from zoofleet._inputs.client_lists import read_lists
    from zoofleet._inputs.formats.choices import Choices
    from zoofleet._inputs.formats.parquet import EmbeddedImagesError

    try:  # a Parquet file is a list, unless it has the images
        return next(read_lists(to_uri(location), Choices()), None) is not None
    except EmbeddedImagesError:
        return False
    except ZoofleetError:
        return is_uri(location)


def read_labeled_list(
    table: Any, folder: Path | None, label_column: str | None, image_column: str | None
) -> LabeledItems:
    """Read a list's files and their labels. A file that is listed several times counts each time.

    Args:
        table: the path, URI or pattern of a list, or a table for which `is_table` is true.
        folder: the folder in which relative paths start, and in which a name may lack its suffix. None for the folder
            of a list file, or the working directory for a DataFrame.
        label_column, image_column: the columns. None to find them by their names.

    Raises:
        InvalidArgumentError: a column is missing or ambiguous, a label is not one class, or no file exists.
        ZoofleetError: the list cannot be read.
    """
    read = _frame_rows if is_table(table) else _file_rows
    column, base, rows = read(table, label_column, image_column)
    found, unlabeled, repeats = LabeledItems(columns={column}), [], Counter[str]()
    stems = cache(lambda: by_stem(folder) if folder else {})
    for name, location, value in rows:
        value = whole[1] if isinstance(value, str) and (whole := _WHOLE_NUMBER.fullmatch(value)) else value
        if (label := class_of(value, (), f"{column!r} of {name}")) is None:
            unlabeled.append(name)
            continue
        repeats[name] += 1
        item_id = name if repeats[name] == 1 else f"{name}#{repeats[name]}"
        path = Path(location or "(empty cell)").expanduser()
        if folder is not None and path.absolute().is_relative_to(base):
            relative = path.absolute().relative_to(base)
            named = [folder / relative] if (folder / relative).is_file() else stems().get(relative.as_posix(), [])
            path = named[0] if len(named) == 1 else path if path.is_file() else folder / relative
        found.items.append((item_id, Uri(location) if is_uri(location) else path, label))
    if not found.items:
        raise InvalidArgumentError(f"no row has a label in {column!r}; choose the labels with --label-column")
    if all(isinstance(media, Path) and not media.exists() for _, media, _ in found.items):
        raise InvalidMediaError(
            f"none of the listed files exists, such as {found.items[0][1]}; if they are in another folder, pass that "
            "as the images, and the list as --annotations"
        )
    if unlabeled:
        found.notes.append(f"Images without a label are ignored: {len(unlabeled)}, such as {unlabeled[0]}.")
    return found


def _frame_rows(table: Any, label_column: str | None, image_column: str | None) -> tuple[str, Path, Iterator[_Row]]:
    """Return the column of labels, the folder in which relative paths start, and the rows."""
    frame = copied_frame(table, "images")
    names = list(frame.columns)
    named = [name for wanted in LABEL_NAMES for name in names if name.lower() == wanted]
    if (column := label_column or next(iter(named), None)) not in names:
        problem = f"label_column is {label_column!r}" if label_column else "the table has no column named label"
        raise InvalidArgumentError(f"{problem}; accepted as label_column: {listed(map(repr, names))}", "label_column")
    files = image_column_of([name for name in names if name != column], image_column, "images")
    cells = frame[[files, column]].astype(object).where(frame[[files, column]].notna(), None).to_numpy()
    locations = ("" if each is None else each.uri if isinstance(each, Uri) else str(each) for each in cells[:, 0])
    labels = (each.tolist() if hasattr(each, "tolist") else each for each in cells[:, 1])
    rows = zip(locations, labels, strict=True)
    return (
        str(column),
        Path.cwd(),
        ((without_login(each) or "(empty cell)", path_of(each), label) for each, label in rows),
    )


def _file_rows(location: Any, label_column: str | None, image_column: str | None) -> tuple[str, Path, Iterator[_Row]]:
    """Return the same as `_frame_rows` for a list file."""
    from zoofleet._inputs.client_lists import read_lists
    from zoofleet._inputs.formats.choices import ChoiceError, Choices

    uri, problems = to_uri(os.fspath(location)), list[ChoiceError]()
    for column in [label_column] if label_column else LABEL_NAMES:
        job = jobs_pb2.Job(columns=[jobs_pb2.Column(name=column)], image_column=image_column or "")
        try:
            items = read_lists(uri, Choices(job))
            first = list(islice(items, 1))
            break
        except ChoiceError as error:
            problems.append(error)
    else:
        problem = str(problems[0]).replace("--column", "--label-column")
        raise InvalidArgumentError(problem, "label_column") from None

    def rows() -> Iterator[_Row]:
        for each in chain(first, items):
            if isinstance(item := each.item, ZoofleetError):
                raise InvalidArgumentError(f"{without_login(os.fspath(location))}: {item}; correct or delete that row")
            yield each.item_id, path_of(each.uris[0]), next(iter(values_of(item.source).values()))

    return column, Path(path_of(uri)).parent, rows()
