"""Where a Matroska or WebM file is damaged: FFmpeg goes on at the next cluster there, without a word.

Sources: RFC 8794 (EBML), RFC 9559 (Matroska).
"""

from __future__ import annotations

import errno
import functools
import math
from typing import BinaryIO, Final

from zoofleet._media.video.arriving import ArrivingVideo

__all__ = ["FollowedFile"]

_FILE: Final = b"\x1a\x45\xdf\xa3"
_SEGMENT: Final = b"\x18\x53\x80\x67"
_CLUSTER: Final = b"\x1f\x43\xb6\x75"
_ENTERED: Final = (_SEGMENT, _CLUSTER)
"""Elements whose inner ones are followed, and which alone may have no length."""

_KNOWN: Final = frozenset(
    [
        _FILE,
        *_ENTERED,
        b"\x11\x4d\x9b\x74",  # SeekHead
        b"\x15\x49\xa9\x66",  # Info
        b"\x16\x54\xae\x6b",  # Tracks
        b"\x1c\x53\xbb\x6b",  # Cues
        b"\x19\x41\xa4\x69",  # Attachments
        b"\x10\x43\xa7\x70",  # Chapters
        b"\x12\x54\xc3\x67",  # Tags
        b"\xe7",  # Timestamp
        b"\x58\x54",  # SilentTracks
        b"\xa7",  # Position
        b"\xab",  # PrevSize
        b"\xa3",  # SimpleBlock
        b"\xa0",  # BlockGroup
        b"\xaf",  # EncryptedBlock
        b"\xec",  # Void
        b"\xbf",  # CRC-32
    ]
)

_EXTENSION_BYTES: Final = 64 * 1024
"""Most bytes of an element that this module does not know. One by itself is an extension; else they are no elements."""

_HEAD_BYTES: Final = 1024

_HEADER_BYTES: Final = 12
"""Most bytes of an element's id and length."""


def _seek(file: BinaryIO, offset: int, whence: int = 0, /) -> int:
    """Seek, and return the new position; a negative error where no file reaches that far, as damaged ones may ask for.

    That is what FFmpeg has from its own files. It goes on then, or says itself what is wrong.
    """
    try:
        return file.seek(offset, whence)
    except (OSError, ValueError) as error:
        if isinstance(error, OSError) and error.errno != errno.EINVAL:
            raise
        return -errno.EINVAL


class FollowedFile:
    """A video on its way to FFmpeg, which sees whether each element begins where the one before it ends.

    A file that is not Matroska is let pass. It can seek where the given one can.

    Args:
        source: the encoded video.

    Attributes:
        source: the same.
        has_hole: whether in what FFmpeg has read so far something stands where an element should begin.
        head: the first bytes of the file, once they are read.
        at_end: whether the last read reached the end of the file.
        is_cut: whether it has come to the end within an element.
    """

    def __init__(self, source: BinaryIO | ArrivingVideo) -> None:
        self.source = source
        self.has_hole = False
        self.head = b""
        self.at_end = False
        self.is_cut = False
        self.name = getattr(source, "name", "")  # whose end tells FFmpeg what files are that do not say it themselves
        if not isinstance(source, ArrivingVideo):
            self.seek = functools.partial(_seek, source)
            self.tell = source.tell
        self._position = 0
        self._next: float = 0
        """Where the next element begins; infinite where none is expected."""
        self._start = b""
        """The first bytes of its header, where only these have been read."""
        self._end = math.inf
        """Where the segment ends. Anything may follow."""
        self._is_strange = False
        """Whether the element before the next one is none that this module knows."""

    def read(self, size: int, /) -> bytes:
        """Return at most `size` of the next bytes; none at the end."""
        if not isinstance(self.source, ArrivingVideo):
            self._position = self.source.tell()
        data = self.source.read(size)
        self.at_end = not data
        if self._position == 0:
            self.head = data[:_HEAD_BYTES]
        if self._next < math.inf:
            self._follow(self._position, data)
        self._position += len(data)
        return data

    def _follow(self, position: int, data: bytes) -> None:
        """Look at the headers that begin in the bytes at a position."""
        if not data and position < self._next and not self._is_strange:
            self.is_cut = True
        if self._start and position == self._next + len(self._start):
            position, data = position - len(self._start), self._start + data
        while position <= self._next < position + len(data):
            offset = int(self._next) - position
            header = data[offset : offset + _HEADER_BYTES]
            if len(header) < _HEADER_BYTES:
                self._start = header
                return
            self._start = b""
            self._pass(header)

    def _pass(self, header: bytes) -> None:
        """Go from an element's header to the next one."""
        id_length = 9 - header[0].bit_length()  # a 1 bit after as many 0 bits as there are further bytes
        name = header[:id_length]
        if self._next == 0 and name != _FILE:
            self._next = math.inf
            return
        length = 9 - header[id_length].bit_length() if id_length <= 4 else 9
        most = (1 << 7 * length) - 1  # stands for an unknown size
        size = int.from_bytes(header[id_length : id_length + length], "big") & most
        was_strange, self._is_strange = self._is_strange, name not in _KNOWN
        if (
            length > 8
            or (size == most and name not in _ENTERED)
            or (self._is_strange and (was_strange or size > _EXTENSION_BYTES))
        ):
            self.has_hole = True
            self._next = math.inf
            return
        self._next += id_length + length
        if name == _SEGMENT and size != most:
            self._end = self._next + size
        if name not in _ENTERED:
            self._next += size
        if self._next >= self._end:
            self._next = math.inf
