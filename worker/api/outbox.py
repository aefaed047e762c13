"""Writes the responses of a call, between which segments send their attachments."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import grpc.aio

from zoofleet._values.attachments import detach, is_large, messages_of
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

    async def send_file(
        self, name_of: Callable[[vision_pb2.Result], str], result: vision_pb2.Result, encoded: bytes
    ) -> None:
        """Send a result's flow or label map ahead as an attachment, if it is large or `encoded` apart."""

        def detached() -> list[bytes]:
            file = detach(result, encoded)
            result.attachment.name = name_of(result)
            return messages_of(result.attachment.name, file)

        if encoded or is_large(result):
            # A cancelled segment must not leave half a file in a stream that others share.
            writing = asyncio.ensure_future(self.write(await asyncio.to_thread(detached)))
            writing.add_done_callback(lambda done: done.cancelled() or done.exception())  # nobody may wait
            await asyncio.shield(writing)
