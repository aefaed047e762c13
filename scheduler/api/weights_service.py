"""The `Weights` service. The scheduler has no torch, so it relays each checkpoint to a worker, which converts it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from typing import Any, Final

import grpc.aio

from zoofleet._catalog import ModelName
from zoofleet._catalog.custom import check_format
from zoofleet._serving.handlers import aborting, check_first
from zoofleet._values.weights import checked_spec
from zoofleet._wire import pages
from zoofleet._wire.calls import WRITE_AFTER_END_ERRORS, Ending
from zoofleet._wire.levels import LEVEL, level_of, weights_level
from zoofleet._wire.limits import PART_BYTES
from zoofleet._wire.names import bare_model
from zoofleet.errors import (
    AbortedError,
    FailedPreconditionError,
    InvalidModelNameError,
    UnavailableError,
    ZoofleetError,
)
from zoofleet.scheduler.api.tenancy import own_tenant, tenant_of_job
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.fleet.routing import Router, WorkerLostError, losing
from zoofleet.scheduler.jobs.validation import check_tenant
from zoofleet.scheduler.queue.weights import WeightsRegistry
from zoofleet.scheduler.store import keys
from zoofleet.scheduler.store.store import Store
from zoofleet.v1 import models_pb2, models_pb2_grpc, vision_pb2

_Context = grpc.aio.ServicerContext[Any, Any]
_Response = models_pb2.AddWeightsResponse

_DEFAULT_PAGE: Final = 200
_POLL_SECONDS: Final = 0.2
_DEMAND_SECONDS: Final = 5
"""TTL in seconds of the Redis key that tells the autoscaler that a checkpoint needs a worker."""

_OLDER_WORKER: Final = "a worker of an older version converted this, with fewer checks; upgrade it"


def _tenant(asked: str = "") -> str:
    return check_tenant(tenant_of_job(asked) or "default")


async def callers_weights(registry: WeightsRegistry, model: ModelName, tenant: str = "") -> models_pb2.CustomWeights:
    """Look up custom weights for the current caller. Callers who see all tenants may use any digest.

    Raises:
        UnknownWeightsError: the caller's tenant has no such weights.
        PermissionDeniedError: `tenant` is not the caller's.
    """
    return await registry.get(model, _tenant(tenant), any_tenant=not own_tenant())


async def pinned(registry: WeightsRegistry, model: ModelName) -> ModelName:
    """Return the model name to send to workers, in which the name of custom weights is replaced by their digest."""
    if not model.is_custom:
        return model
    registry.check_allowed(model)
    weights = await callers_weights(registry, model)
    return replace(ModelName.parse(weights.pinned_model), level=weights_level(weights.format))


async def pin_tasks(registry: WeightsRegistry, tasks: Sequence[vision_pb2.Task]) -> None:
    """Replace the names of the caller's custom weights in tasks by their digests."""
    await registry.pin(tasks, _tenant(), any_tenant=not own_tenant())


class WeightsService(models_pb2_grpc.WeightsServicer):
    """Adds, lists and deletes tenants' weights, and sends them to workers.

    Args:
        registry: stores them.
        router: chooses the worker that converts a checkpoint.
        store: the connection to Redis.
        config: the scheduler's timeouts.
    """

    def __init__(self, registry: WeightsRegistry, router: Router, store: Store, config: SchedulerConfig) -> None:
        self._registry = registry
        self._router = router
        self._store = store
        self._config = config

    async def AddWeights(  # type: ignore[override]  # noqa: D102, N802 - it writes its responses itself
        self, _: AsyncIterator[models_pb2.AddWeightsRequest], context: _Context
    ) -> None:
        async with aborting(context):
            first = await context.read()
            first = models_pb2.AddWeightsRequest() if first is grpc.aio.EOF else first
            spec = first.leveled_spec if first.HasField("leveled_spec") else first.spec
            check_first(first, "leveled_spec" if first.HasField("leveled_spec") else "spec")
            spec.tenant, spec.model = _tenant(spec.tenant), bare_model(spec.model)
            if spec.HasField("calibration"):
                spec.calibration.source_model = bare_model(spec.calibration.source_model)
            model = replace(checked_spec(spec)[0], level=level_of(spec))
            self._registry.check_allowed(model)
            if spec.HasField("calibration") and (source := ModelName.parse(spec.calibration.source_model)).is_custom:
                floats = await callers_weights(self._registry, source, spec.tenant)
                spec.calibration.source_model = floats.pinned_model
                model = replace(model, level=max(model.level, weights_level(floats.format)))
            self._registry.check_upload(spec.size_bytes)
            demand = asyncio.create_task(self._demand_worker())
            try:
                notes = await self._add(model, spec, context)
            except WorkerLostError as lost:
                raise lost.for_client() from None
            finally:
                demand.cancel()
            weights = await self._registry.get(model, spec.tenant)
            weights.notes.extend(notes)
            await context.write(_Response(weights=weights))

    async def _demand_worker(self) -> None:
        while True:
            with suppress(ZoofleetError):
                await self._store.call("SET", keys.CONVERTING, 1, "PX", _DEMAND_SECONDS * 1000)
            await asyncio.sleep(_DEMAND_SECONDS / 3)

    async def _add(self, model: ModelName, spec: models_pb2.WeightsSpec, context: _Context) -> list[str]:
        """Have a worker convert the caller's checkpoint, store the result, and return the worker's notes."""
        await self._wait_for_worker(model, context)
        try:
            worker, notes = self._router.choose([replace(model, level=LEVEL)]), []
        except UnavailableError:
            worker, notes = self._router.choose([model]), [_OLDER_WORKER]
        await context.write(_Response(stage=_Response.STAGE_UPLOADING))
        stub: Any = models_pb2_grpc.WeightsConverterStub(self._router.channel(worker))
        call = stub.ConvertWeights(timeout=context.time_remaining())
        try:
            with losing(worker, Ending(call)):
                with suppress(*WRITE_AFTER_END_ERRORS):  # reading from the call raises the reason
                    await call.write(models_pb2.ConvertWeightsRequest(spec=spec))
                    while (request := await self._read(context)) is not grpc.aio.EOF:
                        await call.write(models_pb2.ConvertWeightsRequest(data=request.data))
                    await call.done_writing()
                    await context.write(_Response(stage=_Response.STAGE_CONVERTING))
                if (converted := await call.read()) is grpc.aio.EOF:
                    raise WorkerLostError(worker, None)
                weights = converted.weights
                check_format(weights.format)
                notes += weights.notes
                weights.ClearField("notes")
                weights.create_time.GetCurrentTime()
                await context.write(_Response(stage=_Response.STAGE_STORING))
                async with aclosing(_data(call)) as data:
                    notes += await self._registry.add(model, weights, data)
                return notes
        finally:
            call.cancel()

    async def _wait_for_worker(self, model: ModelName, context: _Context) -> None:
        deadline, is_first = time.monotonic() + self._config.upload_timeout, True
        while time.monotonic() < deadline:
            with suppress(UnavailableError):
                self._router.choose([model])
                return
            if is_first:
                await context.write(_Response(stage=_Response.STAGE_WAITING))
                is_first = False
            await asyncio.sleep(_POLL_SECONDS)
        raise FailedPreconditionError(
            f"no worker that supports these custom weights joined within {self._config.upload_timeout:g} s "
            "(upload_timeout); start or upgrade one"
        )

    async def _read(self, context: _Context) -> Any:
        try:
            async with asyncio.timeout(self._config.upload_timeout):
                return await context.read()
        except TimeoutError:
            raise AbortedError(f"the upload paused for {self._config.upload_timeout:g} s (upload_timeout)") from None

    async def GetWeights(  # noqa: D102, N802
        self, request: models_pb2.GetWeightsRequest, context: _Context
    ) -> models_pb2.CustomWeights:
        async with aborting(context):
            return await self._described(_custom(request.model), request.tenant)

    async def _described(self, model: ModelName, tenant: str) -> models_pb2.CustomWeights:
        weights = await callers_weights(self._registry, model, tenant)
        if not model.digest:
            weights.earlier_versions.extend(await self._registry.earlier_versions(model, weights.tenant))
        return weights

    async def RestoreWeights(  # noqa: D102, N802
        self, request: models_pb2.RestoreWeightsRequest, context: _Context
    ) -> models_pb2.CustomWeights:
        async with aborting(context):
            model, version = _custom(request.model), _custom(request.pinned_model)
            if model.digest or not version.digest or version.builder != model.builder:
                raise InvalidModelNameError(
                    f"{version} as a version of {model}; accepted: a name, and {model.builder}@sha256:DIGEST"
                )
            await self._registry.restore(model, version, _tenant(request.tenant))
            return await self._described(model, request.tenant)

    async def ListWeights(  # noqa: D102, N802
        self, request: models_pb2.ListWeightsRequest, context: _Context
    ) -> models_pb2.ListWeightsResponse:
        async with aborting(context):
            tenant = _tenant(request.tenant)
            digests = await self._registry.names(tenant)
            scope = f"weights {tenant}"
            names, token = pages.page(scope, list(digests), request.page_size, request.page_token, _DEFAULT_PAGE)
            found = [await self._registry.summary(name, digests[name]) for name in names]
            return models_pb2.ListWeightsResponse(weights=filter(None, found), next_page_token=token)

    async def DeleteWeights(  # noqa: D102, N802
        self, request: models_pb2.DeleteWeightsRequest, context: _Context
    ) -> models_pb2.DeleteWeightsResponse:
        async with aborting(context):
            await self._registry.remove(_custom(request.model), _tenant(request.tenant))
            return models_pb2.DeleteWeightsResponse()

    async def ReadWeights(  # noqa: D102, N802
        self, request: models_pb2.ReadWeightsRequest, context: _Context
    ) -> AsyncIterator[models_pb2.ReadWeightsResponse]:
        async with aborting(context):
            async for part in self._registry.read(_custom(request.model)):
                for start in range(0, len(part), PART_BYTES):
                    yield models_pb2.ReadWeightsResponse(data=part[start : start + PART_BYTES])


def _custom(text: str) -> ModelName:
    model = ModelName.parse(bare_model(text))
    if not model.is_custom:
        raise InvalidModelNameError(f"{model} is part of the catalog; accepted: the name of custom weights")
    return model


async def _data(call: Any) -> AsyncGenerator[bytes]:
    while (response := await call.read()) is not grpc.aio.EOF:
        yield response.data
