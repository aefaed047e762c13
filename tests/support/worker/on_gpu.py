"""A worker in this process with a client, for tests on the CUDA stand-in."""

from __future__ import annotations

import contextlib
import io

from PIL import Image
from tests.support.models import seeded

from zoofleet import AsyncClient
from zoofleet.worker import Worker, WorkerConfig


def picture(height=48, width=64, seed=0):
    file = io.BytesIO()
    Image.fromarray(seeded.image(height, width, seed)).save(file, "PNG")
    return file.getvalue()


PICTURE = picture()


class Served:
    def __init__(self, worker, client):
        self.worker, self.client = worker, client
        self.models, self.batcher = worker._residency, worker._pipeline.batcher

    @property
    def loaded(self):
        return [str(resident.name) for resident in self.models.residents]

    async def results(self, task, items=(PICTURE,)):
        """The results in the order of the items."""
        results = [result async for result in self.client.stream(task, items)]
        return sorted(results, key=lambda result: int(result.item_id))

    async def outcome(self, task, item=PICTURE):
        (result,) = await self.results(task, [item])
        assert result.error is None
        return result.outcome


@contextlib.asynccontextmanager
async def serving(device="cuda:1", decode_threads=2, **settings):
    worker = Worker(WorkerConfig(schedulers=(), device=device, threads=1, decode_threads=decode_threads, **settings))
    await worker.start()
    try:
        async with AsyncClient(worker.address, retry_timeout=0) as client:
            yield Served(worker, client)
    finally:
        await worker.stop()
