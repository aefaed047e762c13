"""What the readers of dataset shards yield."""

from __future__ import annotations

from typing import NamedTuple

from zoofleet._media.discovery import FileKind
from zoofleet.errors import ZoofleetError


class Member(NamedTuple):
    """A file in a tar shard, an image in a Parquet shard, or a part of a shard that cannot be read.

    Attributes:
        position: increases from member to member, and is the same each time that the shard is read.
        item_id: what follows the shard's URI in the item's id. It starts with `/` or `#`.
        content: the encoded media, the kind of a file that is skipped, or the error that becomes the item's result.
            The error of a damaged shard is a DataLossError.
        name: what follows the shard's URI in the name of the item's source, if that differs from `item_id`.
        link: the path or URI of media that are not embedded, in place of `content`.
    """

    position: int
    item_id: str
    content: bytes | FileKind | ZoofleetError
    name: str = ""
    link: str = ""
