"""Dead letters' files, and a blob store that is full or has expired."""

import re

import pytest
from tests.support.disks import disk
from tests.support.scheduler.blob_files import files
from tests.support.scheduler.queue_steps import claim, outcomes, put, register

from zoofleet.errors import FailedPreconditionError, ResourceExhaustedError
from zoofleet.scheduler.jobs.dead_letters import DeadLetters
from zoofleet.scheduler.maintenance.archiver import Archive
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import Cause, StagedItem
from zoofleet.scheduler.store import keys
from zoofleet.v1 import vision_pb2


@pytest.fixture
async def blobs(store, config):
    yield (blobs := Blobs(store, config))
    blobs.close()


@pytest.mark.parametrize("job_ends_first", [False, True])
async def test_dead_letters_keep_only_their_own_bytes(store, blobs, config, tmp_path, job_ends_first):
    queue = Queue(store, config, blobs)
    archive, letters = Archive(queue, blobs, store, config), DeadLetters(queue, store, config)
    item = vision_pb2.Item(media=[{"data": bytes(1000)}])

    async def sizes():
        await archive._copy_letters()
        await store.call("ZUNIONSTORE", keys.BLOB_TRASH, 1, keys.BLOB_TRASH, "WEIGHTS", 0)
        await archive._empty_trash()
        return sorted(file.stat().st_size / item.ByteSize() for file in files(tmp_path / "blobs"))

    await put(queue, 5, data=item.SerializeToString())
    await register(store, "other")
    healthy = await claim(queue, 3, worker="other")
    while len(ids := await anext(letters.select("default"))) < 2:
        await queue.release(await claim(queue), Cause.FAULT)
    assert (await letters.read_item(ids[0])).media == item.media  # from the pack, as earlier releases left it
    if not job_ends_first:
        assert await sizes() == [1, 1, 5]
    await queue.commit(healthy, outcomes(healthy))
    assert await sizes() == [1, 1]
    assert int(await store.call("HGET", keys.BLOB_BYTES, "default")) == 2 * item.ByteSize()
    assert [(await letters.read_item(each)).media for each in ids] == [item.media] * 2
    await letters.delete(ids)
    assert await sizes() == []
    assert not await store.call("EXISTS", keys.BLOB_BYTES, keys.BLOBS_HELD)


async def test_the_remedy_for_an_expired_store_works(store, blobs, config, tmp_path):
    await blobs.join()
    for name in ("identity", "format"):
        (tmp_path / "blobs" / blobs.name / name).unlink()
    restarted = Blobs(store, config)
    with pytest.raises(FailedPreconditionError, match="expired") as refusal:
        await restarted.join()
    text, file = re.search(r"write the text (\w+) to ([\w/]+)", str(refusal.value)).groups()
    (tmp_path / "blobs" / file).write_text(f"{text}\n")
    await restarted.touch()
    assert restarted.name == blobs.name
    restarted.close()


async def test_a_disk_counts_as_full_without_space_and_after_a_refusal(blobs, tmp_path):
    with disk(tmp_path / "blobs", "24m"):
        assert not await blobs.is_disk_full()
        (other := tmp_path / "blobs" / "other").write_bytes(bytes(20 * 2**20))
        assert await blobs.is_disk_full()
        with pytest.raises(ResourceExhaustedError):
            await blobs.check_space([StagedItem("a", b"data")])
        other.unlink()
        assert await blobs.is_disk_full()
