"""Writes the responses of a call, between which segments send their attachments."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import grpc.aio

from zoofleet._values.attachments import detach, is_large, messages_of
from zoofleet.errors import UnavailableError
from zoofleet.v1 import vision_pb2


class Outbox:
    """Lets the tasks of one call take turns at writing."""

    def __init__(self, context: grpc.aio.ServicerContext[Any, Any]) -> None:
        self._context = context
        self._turn = asyncio.Lock()

    async def write(self, messages: Iterable[Any]) -> None:
        """Write messages with no others between them."""
        async with self._turn:
            for message in messages:
                await self._context.write(message)


@dataclass(frozen=True, slots=True)
class FileSender:
    """Sends the flows and label maps of one segment's frames as attachments, which `name_of` names."""

    outbox: Outbox
    name_of: Callable[[vision_pb2.Result], str]

    def detach(self, result: vision_pb2.Result, file: bytes = b"") -> list[bytes]:
        """Give a result an attachment in place of its data, or for `file`, and return the responses. This blocks."""
        file = detach(result, file)
        result.attachment.name = self.name_of(result)
        return messages_of(result.attachment.name, file)

    async def send(self, result: vision_pb2.Result, detached: Sequence[bytes] = ()) -> None:
        """Send what `detach` has returned for a result. Without that, detach its data first if they are large.

        Raises:
            UnavailableError: the call has ended.
        """
        if is_large(result):
            detached = await asyncio.to_thread(self.detach, result)
        if detached:
            # A cancelled segment must not leave half a file in a stream that others share.
            writing = asyncio.ensure_future(self.outbox.write(detached))
            writing.add_done_callback(lambda done: done.cancelled() or done.exception())  # nobody may wait
            try:
                await asyncio.shield(writing)
            except grpc.aio.InternalError:  # gRPC is about to cancel the call
                raise UnavailableError("the scheduler closed the call") from None
