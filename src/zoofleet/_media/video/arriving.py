"""An encoded video that is decoded while its bytes arrive."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import BinaryIO, Final

from zoofleet._media.video.containers import HEAD_BYTES, Container, recognise
from zoofleet.errors import InvalidMediaError, ItemTooLargeError, ResourceExhaustedError

__all__ = ["ArrivingVideo"]

_WHOLE: Final = Container(streams=False)


class ArrivingVideo:
    """The bytes of a video, of which FFmpeg asks for more as it goes: it reads from front to back and cannot seek.

    Args:
        receive: waits for bytes, and returns at most as many as it is given; none at the end.
        max_bytes: bytes that the video may have.
        is_endless: whether it may have any number where it need not be written to disk.
        size: the number of bytes that the sender has announced, or 0.
    """

    def __init__(
        self, receive: Callable[[int], bytes], max_bytes: int, *, is_endless: bool = False, size: int = 0
    ) -> None:
        self._size = size
        self._receive = receive
        self._max_bytes = max_bytes
        self._is_endless = is_endless
        self._received = 0
        self._head = memoryview(b"")
        """What came before the container was known, and is still to be read."""
        self._container = _WHOLE

    @property
    def is_cut(self) -> bool:
        """Whether fewer bytes have come than the container says there are. Ask once `read` has come to the end."""
        return self._container.size is not None and self._received < self._container.size

    def read(self, size: int, /) -> bytes:
        """Wait for bytes, and return at most `size` of them; none at the end.

        Raises:
            ItemTooLargeError: there are more than `max_bytes`.
            ZoofleetError: whatever `receive` raises.
        """
        if self._head:
            data, self._head = bytes(self._head[:size]), self._head[size:]
            return data
        data = self._receive(size)
        self._received += len(data)
        if max(self._received, self._size) > self._max_bytes and not (self._is_endless and self._container.streams):
            raise ItemTooLargeError(
                f"the video has more than {self._max_bytes} bytes, the worker's --max-video-bytes; run it as a job "
                "with 'zoofleet submit', which has no such limit"
            )
        return data

    @contextmanager
    def opened(self) -> Iterator[BinaryIO | ArrivingVideo]:
        """Give the block what FFmpeg can read: this object, or a file where the container needs all of its bytes.

        Raises:
            InvalidMediaError: there are no bytes.
            ResourceExhaustedError: the disk has no space for the file.
            ZoofleetError: whatever `read` raises.
        """
        head, container = b"", None
        while container is None:
            data = self.read(HEAD_BYTES)
            head += data
            container = recognise(head, complete=not data)
        if not head:
            raise InvalidMediaError("the video has 0 bytes")
        self._container = container
        self._head = memoryview(head)
        if container.streams:
            yield self
            return
        with tempfile.TemporaryFile(prefix="zoofleet-") as file:
            try:
                while data := self.read(HEAD_BYTES):
                    file.write(data)
                file.seek(0)
            except OSError as error:
                raise ResourceExhaustedError(
                    f"cannot write the video to a temporary file: {error.strerror}", 10.0
                ) from None
            yield file
