"""Small bulk batches are finished together, and none is left waiting."""

import asyncio

import torch

from zoofleet.worker.engine.gathering import Gathering, joined
from zoofleet.worker.runtime.device.stacks import Stacked


def part(*counts, first=0):
    """A batch in which the work `n` has n rows of the value n."""
    outputs = Stacked.joined([{"x": torch.full((count,), count)} for count in counts])
    return outputs, [(count, index) for index, count in enumerate(counts)][first:]


async def test_batches_wait_for_a_quarter_of_the_items_or_briefly():
    finished = asyncio.Queue()
    gathering = Gathering(finished.put_nowait)
    gathering.add("a", part(2, 0), 16)
    gathering.add("b", part(5), 16)
    assert finished.empty()
    gathering.add("a", part(1, 3, first=1), 16)
    outputs, rows = joined(finished.get_nowait())
    assert {work: outputs[index]["x"].tolist() for work, index in rows} == {2: [2, 2], 0: [], 3: [3, 3, 3]}
    assert joined(finished.get_nowait())[1] == [(5, 0)]

    await asyncio.sleep(0.05)
    gathering.add("a", last := part(1), 16)
    assert finished.empty() and await asyncio.wait_for(finished.get(), 10) == [last]
