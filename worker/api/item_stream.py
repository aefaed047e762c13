"""One stream of items: from messages to values, through the pipeline, and back to messages."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any

import grpc.aio

from zoofleet._wire.parts import Joiner, completed, cut, pack
from zoofleet.errors import (
    UnavailableError,
)
from zoofleet.v1 import vision_pb2
from zoofleet.worker.api.item_runner import ItemRunner
from zoofleet.worker.api.vision_task import VisionTask
from zoofleet.worker.config import WorkerConfig

__all__ = ["ItemStream"]


class ItemStream:
    """Reads items, has them worked on, and writes results as they are ready.

    Args:
        config: the worker's settings, for its limits.
        new_runner: returns the runner of the items, given what takes its results.
        task: what to do with each item.
        context: the call that results are written to.
        takes_batches: whether the client takes several results in one message.
    """

    def __init__(
        self,
        config: WorkerConfig,
        new_runner: Callable[[Callable[[vision_pb2.Result], None]], ItemRunner],
        task: VisionTask,
        context: grpc.aio.ServicerContext[Any, Any],
        *,
        takes_batches: bool,
    ) -> None:
        self._config = config
        self._runner = new_runner(self._add)
        self._task = task
        self._context = context
        self._takes_batches = takes_batches
        self._results: deque[vision_pb2.Result] = deque()
        """Results that are not written yet."""
        self._changed = asyncio.Event()
        """Set when there are results, or nothing more is read."""
        # Taken when an item is read, given back when its result is written; they end with the stream.
        self._slots = asyncio.Semaphore(config.resolved_stream_items())
        self._read_count = 0
        self._unwanted: set[int] = set()
        """Places of items that are dropped as soon as they are read."""
        self._open_count = 0
        """Items read and not answered yet."""

    async def run(self, requests: AsyncIterator[Any], draining: asyncio.Event) -> None:
        """Serve the stream to its end.

        Args:
            requests: the messages after the first one.
            draining: no more items are read once it is set.

        Raises:
            InvalidArgumentError: a message is no item, nor a part of one.
            UnavailableError: the worker drains, and everything that was read is answered.
        """
        reader = asyncio.create_task(self._read(requests))
        drained = asyncio.create_task(draining.wait())
        reader.add_done_callback(lambda _: self._changed.set())
        drained.add_done_callback(lambda _: reader.cancel())
        try:
            while not reader.done() or self._open_count:
                await self._changed.wait()
                self._changed.clear()
                await self._write_results()
                if reader.done() and not reader.cancelled():
                    reader.result()
            if reader.cancelled():
                raise UnavailableError("the worker is draining")
        finally:
            # Nobody reads the results any more: what waits is dropped before it runs.
            reader.cancel()
            drained.cancel()
            self._runner.close()

    def cancel(self, positions: Iterable[int]) -> None:
        """Drop the items at these places unless they run already. Each gets a result all the same, a CANCELLED one."""
        for position in positions:
            if position < self._read_count:
                self._runner.cancel(position)
            elif position < self._read_count + self._config.resolved_inflight_items():
                self._unwanted.add(position)  # sent, but not read; senders have no more than that on the way

    async def _read(self, requests: AsyncIterator[Any]) -> None:
        joiner = Joiner(vision_pb2.Item, self._config.max_item_bytes)
        async for message in requests:
            for given_id, item in joiner.take(message):
                await self._slots.acquire()
                item_id = given_id or str(self._read_count)
                if self._read_count not in self._unwanted:
                    await self._runner.start(self._read_count, item_id, item)
                else:
                    self._unwanted.remove(self._read_count)
                    self._runner.refuse(item_id)
                self._open_count += 1
                self._read_count += 1
        joiner.finish()

    def _add(self, result: vision_pb2.Result) -> None:
        self._results.append(result)
        self._changed.set()

    async def _write_results(self) -> None:
        """Write the results that are ready, several in a message where the client takes that."""
        response = self._task.kind.response
        if self._takes_batches:
            messages = pack(response, self._ready())
        else:
            messages = (message for result in self._ready() for message in cut(response, result))
        for message in messages:
            await self._context.write(message)
            for _ in range(completed(message)):
                self._open_count -= 1
                self._slots.release()

    def _ready(self) -> Iterator[vision_pb2.Result]:
        """Take the results that are ready out one by one, also those that become ready meanwhile."""
        while self._results:
            yield self._results.popleft()
