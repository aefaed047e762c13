"""What a scheduler tells of the queue, on a real Redis."""

from __future__ import annotations

import dataclasses
import signal
from collections import Counter
from contextlib import suppress
from typing import Any

import pytest
from prometheus_client.core import Metric
from tests.support.scheduler.queue_steps import LIMITS, MODEL, OTHER_MODEL, claim, outcomes, put
from tests.support.scheduler.redis_servers import node

from zoofleet._serving.telemetry.histograms import OTHER
from zoofleet.errors import UnavailableError
from zoofleet.scheduler.fleet.registry import Fleet
from zoofleet.scheduler.jobs.controls import Controls
from zoofleet.scheduler.monitoring.metrics import SchedulerMetrics
from zoofleet.scheduler.queue import stats as census
from zoofleet.scheduler.queue.blobs import Blobs
from zoofleet.scheduler.queue.queue import Queue
from zoofleet.scheduler.queue.records import Lease
from zoofleet.scheduler.queue.stats import take_census
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import vision_pb2


def values(metrics: list[Metric]) -> dict[str, dict[Any, float]]:
    """The samples by name and the values of their labels."""
    found: dict[str, dict[Any, float]] = {}
    for metric in metrics:
        for sample in metric.samples:
            found.setdefault(sample.name, {})[" ".join(sample.labels.values())] = sample.value
    return found


def model_of(lease: Lease) -> str:
    return vision_pb2.Task.FromString(lease.task).model


async def read(queue: Queue, store: Store) -> dict[str, dict[Any, float]]:
    return values(list(await SchedulerMetrics(queue, Fleet(store, LIMITS), store, Blobs(store, LIMITS), LIMITS).read()))


async def test_the_queue_is_counted_by_tenant_model_and_priority(queue: Queue, store: Store) -> None:
    await put(queue, 10, MODEL, OTHER_MODEL, tenant="a")
    await put(queue, 3, tenant="b", priority=-7)
    await put(queue, 2, tenant="b", priority=5)
    lease = await claim(queue)
    await queue.commit(lease, outcomes(lease, 1))
    found = await read(queue, store)
    taken = len(lease.items)
    assert sum(found["zoofleet_queue_items"].values()) == 25 - taken
    assert found["zoofleet_queue_items"][OTHER_MODEL] == 10 - (taken if model_of(lease) == OTHER_MODEL else 0)
    assert found["zoofleet_queue_priority_items"]["-7"] == 3
    assert found["zoofleet_tenant_leased_items"] == {lease.tenant: taken - 1}
    assert found["zoofleet_scheduler_leased_items_total"] == {lease.tenant: taken}
    assert found["zoofleet_scheduler_results_total"] == {"ok": 1, "error": 0}
    assert found["zoofleet_queue_leases"] == {"": 1}
    assert 0 < found["zoofleet_queue_oldest_job_age_seconds"][""] < 300
    # Another scheduler says the same of the queue, and nothing of what this one did.
    other = await read(Queue(store, LIMITS), store)
    assert other["zoofleet_queue_items"] == found["zoofleet_queue_items"]
    assert other["zoofleet_tenant_stored_bytes"] == found["zoofleet_tenant_stored_bytes"]
    assert other["zoofleet_scheduler_results_total"] == {"ok": 0, "error": 0}


async def test_tenants_cannot_make_series_without_end(queue: Queue, store: Store) -> None:
    for number in range(30):
        await put(queue, 1 + number % 3, tenant=f"t{number}")
    for _ in range(25):
        await claim(queue)
    found = await read(queue, store)
    for name in ("tenant_waiting_items", "tenant_leased_items", "tenant_stored_bytes", "scheduler_leased_items_total"):
        series = found[f"zoofleet_{name}"]
        assert len(series) <= census.MAX_TENANTS + 1
        assert (OTHER in series) == (name != "tenant_waiting_items")
    waiting, leased = (sum(found[f"zoofleet_tenant_{kind}_items"].values()) for kind in ("waiting", "leased"))
    assert waiting + leased == 60


async def test_a_census_finds_what_is_held_back_or_alone_but_not_what_is_paused(queue: Queue, store: Store) -> None:
    await put(queue, 5, tenant="busy")
    await put(queue, 5, tenant="idle")
    paused = await put(queue, 5, tenant="idle")
    await Controls(store).pause(paused)
    strict = Queue(store, dataclasses.replace(LIMITS, max_tenant_running=1))
    assert [len((await claim(strict)).items) for _ in range(2)] == [1, 1]
    counted = (await take_census(store)).items_by(lambda each: each.tenant)
    assert counted == Counter(busy=4, idle=4)


async def test_a_census_looks_at_a_bounded_number_of_jobs_and_tenants(queue: Queue, store: Store, monkeypatch) -> None:
    for number in range(6):
        await put(queue, 2, tenant=f"t{number}")
    monkeypatch.setattr("zoofleet.scheduler.queue.backlog._MOST_JOBS", 4)
    _, stored, *_ = await store.run("census", 4)
    assert ([each.waiting for each in (await take_census(store)).waiting], stored) == ([2] * 4, [])


async def test_without_redis_there_are_the_other_metrics(queue: Queue) -> None:
    away = Store("redis://127.0.0.1:1/0", 0.1)
    found = await read(queue, away)
    await away.close()
    assert found["zoofleet_scheduler_redis_ready"] == {"": 0}
    assert "zoofleet_queue_items" not in found and "zoofleet_workers" in found


@pytest.mark.parametrize("state", ["demoted", "frozen"])
async def test_a_redis_that_takes_no_writes_is_not_ready(redis_installed, tmp_path, monkeypatch, state: str) -> None:
    async with node(tmp_path) as server, node(tmp_path) as primary:
        store = Store(server.url, 600)
        if state == "frozen":
            monkeypatch.setattr("zoofleet.scheduler.monitoring.metrics._REDIS_SECONDS", 0.05)
            server.send(signal.SIGSTOP)
        else:
            await server.client.replicaof("127.0.0.1", primary.port)
            with suppress(UnavailableError):
                await store.check()
        found = await read(Queue(store, LIMITS), store)
        await store.close()
    assert found["zoofleet_scheduler_redis_ready"] == {"": 0}
