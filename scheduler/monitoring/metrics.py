"""What a scheduler tells Prometheus."""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from prometheus_client.core import Metric

from zoofleet._catalog import metric_label
from zoofleet._serving.telemetry.histograms import OTHER
from zoofleet._serving.telemetry.metrics import build_info, counter, gauge, with_most
from zoofleet.errors import ZoofleetError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.fleet.registry import Fleet
from zoofleet.scheduler.monitoring.watchdog import STALLS
from zoofleet.scheduler.queue.stats import MAX_TENANTS, Census, Censuses, Counts
from zoofleet.scheduler.store.store import Store

__all__ = ["SchedulerMetrics"]

_MAX_MODELS: Final = 50
"""Most models that have series of their own; the others share one."""

_ALL: Final = " Of the whole cluster: every scheduler says the same, so take the max of them, not the sum."


class SchedulerMetrics:
    """Makes metrics of what a scheduler has counted, and of what Redis holds.

    Args:
        counts: what this scheduler has done.
        fleet: the live workers.
        store: the connection to Redis.
        config: the limits.
    """

    def __init__(self, counts: Counts, fleet: Fleet, store: Store, config: SchedulerConfig) -> None:
        self._counts = counts
        self._fleet = fleet
        self._store = store
        self._config = config
        self._censuses = Censuses(store)

    async def read(self) -> Iterable[Metric]:
        """Return all metrics. Those of the queue are left out while Redis does not answer."""
        try:
            census = await self._censuses.latest()
        except ZoofleetError:
            return [*self._own(is_answering=False), *self._workers()]
        return [*self._own(is_answering=True), *self._workers(), *self._queue(census), *self._tenants(census)]

    def _own(self, *, is_answering: bool) -> Iterator[Metric]:
        counts = self._counts
        yield build_info("scheduler")
        yield gauge(
            "zoofleet_scheduler_redis_ready",
            "1 while Redis answers, takes writes and has its replicas; else 0, and no job goes on.",
            is_answering and self._store.trouble is None,
        )
        yield counter(
            "zoofleet_scheduler_claims_total",
            "Chunks that this scheduler asked Redis for, by outcome: leased, or empty where none was for the worker.",
            {"leased": 0, "empty": 0} | counts.claims,
            "outcome",
        )
        yield counter(
            "zoofleet_scheduler_leased_items_total",
            f"Items that this scheduler gave to workers. The first {MAX_TENANTS} tenants have series of their own.",
            counts.items,
            "tenant",
        )
        yield counter(
            "zoofleet_scheduler_commits_total",
            "Commits of results by this scheduler, by outcome: committed, or lease_lost where others had the chunk.",
            {"committed": 0, "lease_lost": 0} | counts.commits,
            "outcome",
        )
        yield counter(
            "zoofleet_scheduler_results_total",
            "Results that this scheduler committed, by outcome: ok or error.",
            {"ok": 0, "error": 0} | counts.results,
            "outcome",
        )
        yield counter(
            "zoofleet_scheduler_releases_total",
            "Chunks that this scheduler handed back, by cause: innocent; died, where the worker seems to have died; "
            "fault, where it failed. The latter two count as attempts of the items.",
            {"innocent": 0, "died": 0, "fault": 0} | counts.releases,
            "cause",
        )
        yield counter(
            "zoofleet_scheduler_expired_leases_total",
            "Leases of schedulers that fell silent, which this one took back.",
            counts.expired_leases,
        )
        yield counter(
            "zoofleet_scheduler_stalls_total",
            "What this scheduler has found stuck: job, on which nobody works while workers are free; lease, which "
            "ended long ago and was not taken back; event_loop, this scheduler's own.",
            dict.fromkeys(STALLS, 0) | counts.stalls,
            "what",
        )

    def _workers(self) -> Iterator[Metric]:
        workers = self._fleet.view.values()
        states = Counter("draining" if worker.draining else "ready" for worker in workers)
        yield gauge("zoofleet_workers", f"Live workers by state.{_ALL}", {"ready": 0, "draining": 0} | states, "state")
        yield gauge(
            "zoofleet_workers_inflight_items",
            f"Items that workers say they are working on, of jobs and of streams.{_ALL}",
            sum(worker.inflight_items for worker in workers),
        )

    def _queue(self, census: Census) -> Iterator[Metric]:
        yield gauge(
            "zoofleet_queue_items",
            f"Items that wait for a worker, of the {_MAX_MODELS} models with most.{_ALL}",
            with_most(census.items_by(lambda each: metric_label(each.model)), _MAX_MODELS),
            "model",
        )
        yield gauge(
            "zoofleet_queue_priority_items",
            f"Items that wait for a worker, by their job's priority.{_ALL}",
            {str(priority): items for priority, items in census.items_by(lambda each: each.priority).items()},
            "priority",
        )
        yield gauge(
            "zoofleet_queue_device_seconds",
            f"Device time that the waiting items take, of models that a worker has measured.{_ALL}",
            with_most(self._device_seconds(census.items_by(lambda each: each.model)), _MAX_MODELS),
            "model",
        )
        yield gauge(
            "zoofleet_queue_oldest_job_age_seconds",
            f"Time since the oldest job was made that has items waiting for a worker; 0 where nothing waits.{_ALL}",
            max((each.age for each in census.waiting), default=0),
        )
        yield gauge(
            "zoofleet_queue_model_age_seconds",
            f"Time since the oldest job was made that has items waiting for a model, of the {_MAX_MODELS} models with "
            f"the oldest ones.{_ALL}",
            with_most(census.age_by(lambda each: metric_label(each.model)), _MAX_MODELS, max),
            "model",
        )
        yield gauge(
            "zoofleet_queue_priority_age_seconds",
            f"Time since the oldest job of a priority was made that has items waiting.{_ALL}",
            {str(priority): age for priority, age in census.age_by(lambda each: each.priority).items()},
            "priority",
        )
        yield gauge("zoofleet_queue_leases", f"Chunks that workers have.{_ALL}", census.leases)
        yield gauge("zoofleet_queue_dead_letters", f"Items that were given up and are kept.{_ALL}", census.letters)
        yield gauge(
            "zoofleet_queue_stored_bytes",
            f"Bytes of items and results in Redis.{_ALL}",
            census.all_bytes,
        )
        yield gauge(
            "zoofleet_queue_stored_bytes_limit",
            "Bytes of items and results from which on no job is taken (max_stored_bytes).",
            self._config.max_stored_bytes,
        )

    def _tenants(self, census: Census) -> Iterator[Metric]:
        most = f", of the {MAX_TENANTS} tenants with most; the others share the series {OTHER}.{_ALL}"
        for name, text, values in (
            ("waiting_items", "Items that wait for a worker", census.items_by(lambda each: each.tenant)),
            ("leased_items", "Items that workers have", census.running),
            ("stored_bytes", "Bytes of items and results in Redis", census.stored_bytes),
            ("blob_bytes", "Bytes of items and results in the blob store", census.blob_bytes),
            ("weights_bytes", "Bytes of custom weights", census.weights_bytes),
        ):
            yield gauge(f"zoofleet_tenant_{name}", text + most, with_most(values, MAX_TENANTS), "tenant")
        yield gauge(
            "zoofleet_tenant_age_seconds",
            f"Time since a tenant's oldest job was made that has items waiting, of the {MAX_TENANTS} tenants with the "
            f"oldest ones; {OTHER} has that of the others.{_ALL}",
            with_most(census.age_by(lambda each: each.tenant), MAX_TENANTS, max),
            "tenant",
        )

    def _device_seconds(self, items: dict[str, int]) -> dict[str, float]:
        """Return the device time that items take by model, at the median speed of the workers that know the model."""
        costs: dict[str, list[float]] = {}
        for worker in self._fleet.view.values():
            for model, seconds in worker.item_seconds.items():
                costs.setdefault(model, []).append(seconds)
        totals: dict[str, float] = defaultdict(float)
        for model in items.keys() & costs.keys():
            totals[metric_label(model)] += items[model] * statistics.median(costs[model])
        return totals
