"""How many workers the queue needs, as KEDA asks for it: the device time of all that waits or runs."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import grpc.aio

from zoofleet import _catalog
from zoofleet._serving.handlers import aborting
from zoofleet.errors import InvalidArgumentError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.fleet.backlog import count_backlog, device_of, item_costs
from zoofleet.scheduler.fleet.chunk_sizing import expected_item_seconds
from zoofleet.scheduler.fleet.registry import Fleet, WorkerRecord
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import external_scaler_pb2 as pb
from zoofleet.v1 import external_scaler_pb2_grpc as pb_grpc

__all__ = ["METRIC", "ScalerService"]

_Context = grpc.aio.ServicerContext[Any, Any]

METRIC: Final = "zoofleet_work_seconds"

_DEFAULT_SECONDS: Final = 60.0
"""Device seconds of work for which one worker is wanted: with much less, it is done before a worker has started."""

_DEVICES: Final = ("cpu", "cuda")


@dataclass(frozen=True, slots=True)
class _Trigger:
    """What the metadata of a trigger asks for.

    Attributes:
        seconds: the device seconds of work for which one worker is wanted.
        device: `cpu` or `cuda`, the device of the workers that are scaled; empty where it does not say.
    """

    seconds: float
    device: str

    @classmethod
    def of(cls, scaled: pb.ScaledObjectRef) -> _Trigger:
        """Read the metadata.

        Raises:
            InvalidArgumentError: a value is not accepted.
        """
        written = scaled.scalerMetadata.get("secondsPerWorker", "")
        seconds = 0.0 if written else _DEFAULT_SECONDS
        with suppress(ValueError):
            seconds = float(written or seconds)
        if not 0 < seconds < math.inf:
            raise InvalidArgumentError(f"secondsPerWorker is {written[:80]!r}; accepted: more than 0 seconds")
        device = scaled.scalerMetadata.get("device", "")
        if device and device not in _DEVICES:
            raise InvalidArgumentError(f"device is {device[:80]!r}; accepted: {' or '.join(_DEVICES)}")
        return cls(seconds, device)

    def concerns(self, worker: WorkerRecord) -> bool:
        """Return whether the worker is one of those that are scaled."""
        return self.device in ("", device_of(worker))

    def takes(self, model: str) -> bool:
        """Return whether workers of the device run the model: no quantized one runs on CUDA."""
        builder = _catalog.builders().get(model.partition("@")[0])
        return builder is not None and (self.device != "cuda" or builder.task != "quantization")


class ScalerService(pb_grpc.ExternalScalerServicer):
    """KEDA's external scaler, for `external` and `external-push` triggers.

    Workers that start do not change the number, since it says what there is to do and not who does it. What items cost
    is kept in Redis, so that all replicas say the same, also when no worker is left.

    Args:
        store: the connection to Redis.
        fleet: the live workers.
        config: the time between sweeps, which is also that between two looks at the queue.
    """

    def __init__(self, store: Store, fleet: Fleet, config: SchedulerConfig) -> None:
        self._store = store
        self._fleet = fleet
        self._config = config
        self._closing = False

    def close(self) -> None:
        """End the streams, at their next look at the queue."""
        self._closing = True

    async def IsActive(  # noqa: D102, N802
        self, request: pb.ScaledObjectRef, context: _Context
    ) -> pb.IsActiveResponse:
        async with aborting(context):
            return pb.IsActiveResponse(result=await self._is_active(_Trigger.of(request)))

    async def StreamIsActive(  # noqa: D102, N802
        self, request: pb.ScaledObjectRef, context: _Context
    ) -> AsyncIterator[pb.IsActiveResponse]:
        trigger, said, work = _Trigger.of(request), None, asyncio.Event()
        with self._store.listening("work", lambda _: work.set()):
            while not self._closing:
                work.clear()
                active = await self._is_active(trigger)
                if active is not said:
                    yield pb.IsActiveResponse(result=active)
                    said = active
                if active:  # further work changes nothing, and is told of many times a second
                    await asyncio.sleep(self._config.sweep_interval)
                    continue
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._config.sweep_interval):
                        await work.wait()

    async def GetMetricSpec(  # noqa: D102, N802
        self, request: pb.ScaledObjectRef, context: _Context
    ) -> pb.GetMetricSpecResponse:
        async with aborting(context):
            seconds = _Trigger.of(request).seconds
            spec = pb.MetricSpec(metricName=METRIC, targetSize=math.ceil(seconds), targetSizeFloat=seconds)
            return pb.GetMetricSpecResponse(metricSpecs=[spec])

    async def GetMetrics(  # noqa: D102, N802
        self, request: pb.GetMetricsRequest, context: _Context
    ) -> pb.GetMetricsResponse:
        async with aborting(context):
            seconds = await self._work_seconds(_Trigger.of(request.scaledObjectRef))
            value = pb.MetricValue(metricName=METRIC, metricValue=math.ceil(seconds), metricValueFloat=seconds)
            return pb.GetMetricsResponse(metricValues=[value])

    async def _is_active(self, trigger: _Trigger) -> bool:
        if any(worker.inflight_items and trigger.concerns(worker) for worker in self._fleet.view.values()):
            return True  # maybe with streams, which the queue knows nothing of
        if await self._store.call("EXISTS", keys.CONVERTING):
            return True
        if not await self._store.call("EXISTS", *keys.WORK):
            return False
        return trigger.device != "cuda" or bool(await self._results(trigger))

    async def _work_seconds(self, trigger: _Trigger) -> float:
        costs = await item_costs(self._store, self._fleet.view.values())
        known = [item_seconds for device, item_seconds in costs.items() if trigger.device in ("", device)]
        expected = [expected_item_seconds(item_seconds) for item_seconds in known or [{}]]
        seconds = sum(
            count * min(each.get(model) or each[model.partition("@")[0]] for each in expected)
            for model, count in (await self._results(trigger)).items()
        )
        seconds += int(await self._store.call("EXISTS", keys.CONVERTING))  # any work at all asks for one worker
        # Where nobody has run anything yet, one worker finds out what it costs.
        return seconds if known else min(seconds, trigger.seconds)

    async def _results(self, trigger: _Trigger) -> dict[str, int]:
        """Return the results to come by model, as far as the workers that are scaled can make them."""
        return {model: count for model, count in (await count_backlog(self._store)).items() if trigger.takes(model)}
