"""A requeued dead letter's result replaces its error in the output of its job."""

from __future__ import annotations

import hashlib
import json
import uuid

import pytest
from tests.support.scheduler.background import running
from tests.support.scheduler.queue_steps import claim, put
from tests.support.waiting import until

from zoofleet import OutputFormat, read_output
from zoofleet.scheduler.jobs.dead_letters import DeadLetters
from zoofleet.scheduler.outputs.writer import OutputWriter
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import Cause, ReadyResult
from zoofleet.v1 import jobs_pb2, vision_pb2


@pytest.mark.slow
@pytest.mark.parametrize("output_format", OutputFormat)
async def test_the_result_replaces_the_error(store, config, tmp_path, output_format):
    queue, folder = Queue(store, config), tmp_path / "out"
    letters = DeadLetters(queue, store, config)
    output = jobs_pb2.Output(uri=folder.as_uri(), format=output_format.value)
    job_id = await put(
        queue, 3, failed=[2], output=output, data=vision_pb2.Item(media=[{"data": b"x"}]).SerializeToString()
    )
    while not (await queue.get(job_id)).finished:
        await queue.release(await claim(queue), Cause.FAULT)

    async def written(job):
        async def ended():
            return (await queue.get(job)).output.end

        async with running(OutputWriter(queue, store, config).run()):
            await until(ended)
        assert (await queue.get(job)).output.error is None
        rows = read_output(folder).to_pylist()
        return sorted((row["item"], row["error"] is None) for row in rows)

    assert await written(job_id) == [("item-0", False), ("item-1", False), ("item-2", False)]
    await queue.delete(job_id)
    for letter in (await letters.list_page("", "", 10))[0]:
        (again,) = await letters.requeue([letter.letter_id], str(uuid.uuid4()))
        lease = await claim(queue)
        result = vision_pb2.Result(item_id=letter.item_id, model=vision_pb2.Task.FromString(letter.task).model)
        result.precision = vision_pb2.PRECISION_EXACT
        box = {"boxes": [1, 2, 3, 4], "scores": [1], "labels": [1], "categories": ["a"]}
        result.detections.CopyFrom(vision_pb2.Detections(width=8, height=8, **box))
        await queue.commit(lease, [ReadyResult(lease.items[0].index, False, result.SerializeToString())])
        found = await written(again)
    assert found == [("item-0", True), ("item-1", True), ("item-2", False)]
    if output_format is not OutputFormat.DELTA:
        manifest = json.loads((folder / "manifest.json").read_text())
        assert (manifest["result_count"], manifest["error_count"]) == (3, 1)
        for file in (file for part in manifest["parts"] for file in (part, *part.get("files", ()))):
            assert hashlib.sha256((folder / file["name"]).read_bytes()).hexdigest() == file["sha256"]
