"""COCO's results format for images, and its dataset format, with videos and tracks, for frames."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO, Final

from zoofleet._formats.base import Format, Layout
from zoofleet._formats.identity import Entry
from zoofleet._formats.json_lines import json_line
from zoofleet._formats.records import column_keys
from zoofleet._wire.kinds import TaskKind
from zoofleet.errors import InvalidArgumentError

_COCO_NAME: Final = re.compile(r"(?:.*/)?(?:COCO_\w+_)?(\d{12})(?:\.\w+)?")
"""Names of COCO's images, such as `val2017/000000000139.jpg` or `COCO_val2014_000000000042.jpg`."""

_MADE_UP_IDS: Final = 1 << 52
"""The least image id that is made up: above COCO's own, and still exact in programs that read numbers as doubles."""

_PART_IDS: Final = 1 << 32
"""Ids of images, and of annotations, that each part has for itself: those of two million parts are exact in doubles."""


class Coco(Format):
    """A part of detections, with side files for what those cannot say: each item's image id, and the errors."""

    suffix = "json"

    def check(self, kinds: Sequence[TaskKind]) -> None:
        """Accept only a single detection task."""
        if list(kinds) != [TaskKind.DETECT]:
            raise InvalidArgumentError(
                "the output format COCO requires a job with a single detection task; accepted: JSONL, PARQUET"
            )

    def part_names(self, number: int) -> tuple[str, ...]:
        """Return the names of the detections, the images and the errors."""
        return *super().part_names(number), f"images-{number:05d}.jsonl", f"errors-{number:05d}.jsonl"

    def encode(self, records: Iterable[Mapping[str, Any]], layout: Layout, number: int = 0) -> dict[str, bytes]:
        """Return the part and its side files. A dataset of frames lists its images itself."""
        part_name, images_name, errors_name = self.part_names(number)
        if layout.of_frames:
            data_set, failed = _data_set(number, records)
            return {part_name: json_line(data_set).encode(), errors_name: "".join(map(json_line, failed)).encode()}
        rows, images, errors = [], [], []
        keys = column_keys(tuple(column.name for column in layout.columns))
        for record in records:
            image = image_id(record["item"])
            values = {key: record.get(key) for key in keys}
            images.append(json_line({"item": record["item"], "image_id": image} | values))
            if "error" in record:
                errors.append(json_line(record))
            elif record["boxes"]:
                rows.append(json_line(list(_coco_rows(record, image)))[1:-2])
        texts = {part_name: "[" + ",\n".join(rows) + "]\n", images_name: "".join(images), errors_name: "".join(errors)}
        return {name: text.encode() for name, text in texts.items()}

    def read(self, file: BinaryIO, name: str) -> Iterator[Entry]:
        """Refuse, because the format cannot tell which results are current."""
        raise InvalidArgumentError("the COCO format does not record sources; accepted: JSON Lines or Parquet")


def image_id(item_id: str) -> int:
    """Return the COCO id of an item: the number that its id is, or that its name has where COCO's images have theirs.

    Other items have a number made of the SHA-256 of their id, so that it is the same in every part and job.
    """
    if re.fullmatch(r"\d{1,15}", item_id, re.ASCII):
        return int(item_id)
    if named := _COCO_NAME.fullmatch(item_id):
        return int(named[1])
    return _MADE_UP_IDS + int.from_bytes(hashlib.sha256(item_id.encode()).digest()[:8]) % _MADE_UP_IDS


def _coco_rows(record: Mapping[str, Any], image: int) -> Iterator[dict[str, Any]]:
    """Yield the detections of a record as COCO's results format has them."""
    for place, (x0, y0, x1, y1) in enumerate(record["boxes"]):
        row = {
            "image_id": image,
            "category_id": record["labels"][place],  # the catalog's lists of COCO's categories are by id
            "bbox": [x0, y0, round(x1 - x0, 2), round(y1 - y0, 2)],
            "score": record["scores"][place],
        }
        if "masks" in record:
            row["segmentation"] = record["masks"][place]
        if "keypoints" in record:
            row["keypoints"] = [number for point in record["keypoints"][place] for number in point]
        yield row


def _data_set(number: int, records: Iterable[Mapping[str, Any]]) -> tuple[dict[str, Any], list[Any]]:
    """Return a part as a data set of COCO's with `videos`, and the errors.

    Args:
        number: the part's number, from 0.
        records: those of the frames, each of which has one.
    """
    videos: dict[str, dict[str, Any]] = {}
    categories: dict[int, str] = {}
    images: list[dict[str, Any]] = []
    annotations: list[dict[str, Any]] = []
    errors = []
    for record in records:
        if "error" in record:
            errors.append(record)
            continue
        name, (height, width) = record["video"], record["image_size"]
        video = videos.setdefault(name, {"id": image_id(name), "name": name, "width": width, "height": height})
        image = {
            "id": number * _PART_IDS + len(images) + 1,
            "video_id": video["id"],
            "frame_index": record["frame"],
            "pts": record["pts"],
            "file_name": f"{name}#{record['frame']}",
            "width": width,
            "height": height,
        }
        images.append(image)
        categories |= zip(record["labels"], record["categories"], strict=True)
        for place in range(len(record["boxes"])):
            identity = {"id": number * _PART_IDS + len(annotations) + 1, "video_id": video["id"]}
            annotations.append(identity | _annotation(record, place, image["id"]))
    return {
        "videos": list(videos.values()),
        "categories": [{"id": label, "name": name} for label, name in sorted(categories.items())],
        "images": images,
        "annotations": annotations,
    }, errors


def _annotation(record: Mapping[str, Any], place: int, image_id: int) -> dict[str, Any]:
    x0, y0, x1, y1 = record["boxes"][place]
    annotation = {
        "image_id": image_id,
        "category_id": record["labels"][place],
        "bbox": [x0, y0, round(x1 - x0, 2), round(y1 - y0, 2)],
        "area": record["areas"][place] if "areas" in record else round((x1 - x0) * (y1 - y0), 2),
        "iscrowd": 0,
        "score": record["scores"][place],
    }
    if "track_ids" in record:
        annotation["track_id"] = record["track_ids"][place]
    if "masks" in record:
        annotation["segmentation"] = record["masks"][place]
    if "keypoints" in record:
        points = record["keypoints"][place]
        annotation["keypoints"] = [number for point in points for number in point]
        annotation["num_keypoints"] = sum(point[2] > 0 for point in points)
    return annotation
