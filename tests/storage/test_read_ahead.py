"""Objects that are read in blocks, some of them ahead."""

import io
import random
import threading

import pytest
from tests.support.waiting import block_until

from zoofleet._storage import object_reader
from zoofleet._storage.bucket_requests import Block
from zoofleet._storage.byte_budget import ByteBudget
from zoofleet._storage.object_reader import ObjectReader
from zoofleet.errors import UnavailableError

BLOCK = 1000
DATA = random.Random(0).randbytes(40 * BLOCK + 7)


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(object_reader, "_BLOCK_BYTES", BLOCK)
    monkeypatch.setattr(object_reader, "_FOOTER_BYTES", 100)


class Store:
    def __init__(self, limit):
        self.budget, self.version, self.requests, self.peak = ByteBudget(limit), "1", [], 0
        self.is_open = threading.Event()
        self.is_open.set()
        self.reader = ObjectReader("s3://b/a", Block(DATA[:50], len(DATA), "1"), self.get, self.budget)
        self.file = io.BufferedReader(self.reader, 64)

    def get(self, start, count):
        self.requests.append((start, count))
        self.peak = max(self.peak, self.budget.used)
        self.is_open.wait()
        return Block(DATA[start : start + count], len(DATA), self.version)

    def close(self):
        self.file.close()
        block_until(lambda: self.budget.used == 0, "the budget is returned")


@pytest.mark.parametrize("limit", [0, 5 * BLOCK, 1000 * BLOCK])
@pytest.mark.parametrize("seed", range(5))
def test_any_reads_give_the_right_bytes_within_the_budget(limit, seed):
    rng, store = random.Random(seed), Store(limit)
    if seed % 2:
        store.reader.read_ahead(has_footer=True)
    for _ in range(200):
        start = store.file.seek(rng.randrange(len(DATA))) if rng.random() < 0.3 else store.file.tell()
        count = rng.randrange(3 * BLOCK)
        assert store.file.read(count) == DATA[start : start + count]
    assert store.peak <= min(limit, 30 * BLOCK)
    store.close()


def test_several_blocks_are_requested_at_once_and_no_byte_twice():
    store = Store(1000 * BLOCK)
    store.is_open.clear()
    store.reader.read_ahead(has_footer=True)
    block_until(lambda: len(store.requests) == 9, "eight blocks and the footer are in flight")
    store.is_open.set()
    for start in range(0, len(DATA), 3 * BLOCK):  # as Parquet is read: the footer, then a little before the next part
        store.file.seek(-20, io.SEEK_END)
        assert store.file.read() == DATA[-20:]
        start = store.file.seek(max(start - 300, 0))
        assert store.file.read(3 * BLOCK + 300) == DATA[start:][: 3 * BLOCK + 300]
    assert sum(count for _, count in store.requests) == len(DATA) - 50
    store.close()


def test_a_single_read_requests_nothing_ahead():
    store = Store(1000 * BLOCK)
    store.file.seek(5000)
    assert (store.file.read(10), store.requests) == (DATA[5000:5010], [(5000, BLOCK)])
    store.close()


def test_a_block_of_another_version_is_an_error():
    store = Store(1000 * BLOCK)
    store.version = "2"
    store.reader.read_ahead(has_footer=False)
    with pytest.raises(UnavailableError, match="was replaced"):
        store.file.read()
    store.close()
