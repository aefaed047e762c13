"""Writers and the archiver keep each result once if Redis loses results, and others take their positions."""

from contextlib import suppress
from dataclasses import replace

import pytest
from tests.support.lost_writes import cut_back, log_end
from tests.support.scheduler.background import SEGMENT, running
from tests.support.scheduler.queue_steps import MODEL, claim, outcomes, put
from tests.support.waiting import until

from zoofleet import read_output
from zoofleet.errors import UnavailableError
from zoofleet.scheduler.maintenance import archiver
from zoofleet.scheduler.outputs.writer import OutputWriter
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.output_state import Progress
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.store import keys
from zoofleet.v1 import vision_pb2

pytestmark = pytest.mark.slow


async def lose(redis_server, store, end):
    async def answers():
        with suppress(UnavailableError):
            return await store.call("DBSIZE")

    cut_back(redis_server, end)
    await until(answers)


async def commit(queue, *leases):
    for lease in leases:
        await queue.commit(lease, outcomes(lease, text=MODEL))


@pytest.mark.parametrize("is_timed", [False, True])
@pytest.mark.parametrize("keeps_claim", [False, True])
@pytest.mark.parametrize("kind", ["parts", "update", "table"])
async def test_an_output_has_each_row_once(
    redis_server, store, config, tmp_path, monkeypatch, kind, keeps_claim, is_timed
):
    config, uri = replace(config, lease=60), f"{tmp_path.as_uri()}/out"
    queue = Queue(store, config)
    writer, progress = OutputWriter(queue, store, config), Progress(store, 0.01, 60)
    output = {"uri": uri, "format": "FORMAT_DELTA" if kind == "table" else "FORMAT_JSONL"}
    job_id = await put(queue, 3, output=output, skip_done=[uri] * (kind == "update"))
    await store.call("HSET", keys.job(job_id), *(("output:due", 0) if is_timed else ("output:rule", "2:1000")))
    first, second, third = [await claim(queue, 1) for _ in range(3)]
    await commit(queue, first)
    held = await progress.claim() if keeps_claim else None
    end, run = log_end(redis_server), store.run
    await commit(queue, second)

    async def run_after_the_loss(script, *arguments):
        if script in ("output_part", "output_wait"):
            await lose(redis_server, store, end)
        return await run(script, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(store, "run", run_after_the_loss)
        await writer._go_on(held or await progress.claim())
    assert (await queue.get(job_id)).committed == 1
    await commit(queue, third, second)
    async with running(writer.run()):
        await until(lambda: store.call("HGET", keys.job(job_id), "output:end"))
    assert sorted(read_output(uri)["item"].to_pylist()) == ["item-0", "item-1", "item-2"]


async def test_lost_results_are_not_archived(redis_server, store, config, monkeypatch):
    config = replace(config, lease=60)
    blobs = Blobs(store, config)
    queue = Queue(store, config, blobs)
    await blobs.join()
    job_id = await put(queue, SEGMENT + 1, failed=range(2, SEGMENT + 1))
    first, second = [await claim(queue, 1) for _ in range(2)]
    end, read_held = log_end(redis_server), queue.read_held
    await commit(queue, first)

    async def read_and_lose(*arguments):
        results = await read_held(*arguments)
        await lose(redis_server, store, end)
        await commit(queue, second, first)
        return results

    monkeypatch.setattr(queue, "read_held", read_and_lose)
    await archiver.Archive(queue, blobs, store, config)._archive_segment(await queue.get(job_id))
    _, (result, *_) = await queue.read_results(job_id, SEGMENT - 1)
    assert vision_pb2.Result.FromString(result.data).item_id == second.items[0].item_id
    blobs.close()
