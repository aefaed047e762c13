"""A worker's disk cache of custom weights."""

import os

import pytest

from zoofleet._catalog import ModelName
from zoofleet.errors import ResourceExhaustedError, UnknownWeightsError
from zoofleet.worker import WorkerConfig
from zoofleet.worker.api.custom_weights import WorkerWeights
from zoofleet.worker.runtime.cache.weights_cache import FILE, WeightsCache, name_of


def put(cache, data, keep=()):
    with cache.staging() as folder:
        (folder / FILE).write_bytes(data)
        model = name_of("resnet18", folder / FILE)
        cache.put(model, folder / FILE, keep)
    os.utime(cache.folder(model), (data[0], data[0]))
    return model


def test_the_least_recently_used_weights_are_evicted_unless_loaded(tmp_path):
    cache = WeightsCache(WorkerConfig(weights_cache=str(tmp_path), weights_cache_bytes=30))
    loaded, old, recent = (put(cache, letter * 10) for letter in (b"a", b"b", b"c"))
    new = put(cache, b"d" * 10, keep=[loaded])
    assert [cache.holds(model) for model in (loaded, old, recent, new)] == [True, False, True, True]
    with pytest.raises(ResourceExhaustedError, match="weights_cache_bytes"):
        cache.check_size(31)


def test_a_damaged_file_does_not_count(tmp_path):
    cache = WeightsCache(WorkerConfig(weights_cache=str(tmp_path)))
    model = put(cache, b"weights")
    (cache.folder(model) / FILE).write_bytes(b"weighty")
    assert not cache.holds(model)


async def test_a_standalone_worker_refuses(tmp_path):
    with pytest.raises(UnknownWeightsError, match="through a scheduler"):
        await WorkerWeights(WorkerConfig(weights_cache=str(tmp_path), schedulers=()), list).fetch(
            ModelName.pinned("resnet18", "0" * 64)
        )
