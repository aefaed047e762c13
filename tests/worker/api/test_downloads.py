"""Downloads ahead of the pipeline: a dead, slow or huge source costs only its own item."""

import asyncio
from contextlib import asynccontextmanager

import grpc.aio
import pytest
from tests.support.image_site import PADDING, image_site
from tests.support.waiting import until
from tests.support.worker.calls import responses_of, run

from zoofleet._storage.byte_budget import ByteBudget
from zoofleet._values.results import Result
from zoofleet._wire.kinds import TaskKind
from zoofleet.errors import ItemTooLargeError, NotFoundError
from zoofleet.v1 import vision_pb2, vision_pb2_grpc
from zoofleet.worker import Worker, WorkerConfig

pytestmark = pytest.mark.slow

TASK = vision_pb2.Task(model="ssdlite320_mobilenet_v3_large@SHAPES_V1")


@pytest.fixture
def site():
    with image_site() as site:
        yield site


@asynccontextmanager
async def serving(site, **settings):
    worker = Worker(WorkerConfig(schedulers=(), device="cpu", uri_prefixes=(site.url,), **settings))
    await worker.start()
    try:
        yield worker
        await until(lambda: worker._files.downloads.budget.used == 0)
    finally:
        await worker.stop()


def items(site, kinds):
    """Return items whose ID is the width of their image."""
    uris = {str(width): f"{site.url}/{kind}/{width}.png" for width, kind in enumerate(kinds, 10)}
    return [vision_pb2.Item(item_id=name, media=[vision_pb2.Media(uri=uri)]) for name, uri in uris.items()]


def start(channel, given):
    requests = [TaskKind.DETECT.request(task=TASK), *(TaskKind.DETECT.request(item=each) for each in given)]
    return vision_pb2_grpc.VisionStub(channel).Detect(iter(requests))


def width_of(result):
    return str(result.outcome.image_size[1])


async def test_waiting_for_a_source_holds_no_slot_and_no_place_in_the_window(site):
    settings = {"max_inflight_items": 2, "max_stream_items": 2}
    async with serving(site, **settings) as worker, grpc.aio.insecure_channel(worker.address) as channel:
        results = []
        async for response in responses_of(start(channel, items(site, ["held"] * 4 + ["ok", "dead", "ok"]))):
            results.append(Result.from_proto(response.result))
            if len(results) == 3:
                site.release.set()
    assert {each.item_id for each in results[:3]} == {"14", "15", "16"}
    assert {each.item_id: type(each.error) for each in results if each.error} == {"15": NotFoundError}
    assert [each.item_id for each in results if not each.error] == [
        width_of(each) for each in results if not each.error
    ]
    assert len(results) == site.requests.total() == 7


@pytest.mark.parametrize("limit", [PADDING // 2, 5 * PADDING])
async def test_downloads_stay_within_their_budget_and_all_arrive(site, limit, monkeypatch):
    def noted(self, count, *share):
        fits = take(self, count, *share)
        peaks.append(self.used)
        return fits

    peaks, take = [], ByteBudget.take
    monkeypatch.setattr(ByteBudget, "take", noted)
    async with serving(site, max_download_bytes=limit) as worker:
        results = await run(worker.address, TaskKind.DETECT, TASK, items(site, ["ok"] * 6 + ["padded"] * 10))
    assert {name: width_of(each) for name, each in results.items()} == {str(n): str(n) for n in range(10, 26)}
    assert 0 < max(peaks) <= limit


async def test_a_file_over_the_limit_costs_one_request_and_only_its_item(site):
    async with serving(site, max_item_bytes=PADDING) as worker:
        results = await run(worker.address, TaskKind.DETECT, TASK, items(site, ["padded", "ok"]))
    assert isinstance(results["10"].error, ItemTooLargeError) and "--max-item-bytes" in str(results["10"].error)
    assert (width_of(results["11"]), site.requests["padded"]) == ("11", 1)


async def test_a_cancelled_stream_frees_its_downloads(site):
    async with serving(site) as worker, grpc.aio.insecure_channel(worker.address) as channel:
        shared = worker._files.downloads
        before = shared.stalled_left
        call = start(channel, items(site, ["held"] * 3))
        await until(lambda: shared.stalled_left == before - 3)
        call.cancel()
        await until(lambda: shared.stalled_left == before)
        with pytest.raises(asyncio.CancelledError):
            await call.read()
        assert width_of((await run(worker.address, TaskKind.DETECT, TASK, items(site, ["ok"])))["10"]) == "10"
