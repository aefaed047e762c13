"""The worker's Prometheus metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

import torch
from prometheus_client.core import Metric

from zoofleet._catalog import metric_label
from zoofleet._serving.telemetry.metrics import build_info, counter, gauge, histogram, with_most
from zoofleet.worker.api.custom_weights import WorkerWeights
from zoofleet.worker.api.vision_service import VisionService
from zoofleet.worker.engine.pipeline import Pipeline
from zoofleet.worker.runtime.cache.model_cache import Residency
from zoofleet.worker.runtime.device.devices import device_memory
from zoofleet.worker.runtime.onnx import process

__all__ = ["WorkerMetrics"]

_MAX_RESIDENTS: Final = 20
"""Maximum loaded models with their own metric series. The others share one series."""


class WorkerMetrics:
    """Builds Prometheus metrics from a worker's counters and current state.

    Args:
        device: the worker's device.
        kernels: a description of where the device's kernels come from.
        pipeline: runs the items.
        residency: the cache of loaded models.
        vision: the service that counts the open streams.
        weights: quantizes models.
    """

    def __init__(
        self,
        device: torch.device,
        kernels: str,
        pipeline: Pipeline,
        residency: Residency,
        vision: VisionService,
        weights: WorkerWeights,
    ) -> None:
        self._device = device
        self._kernels = kernels
        self._pipeline = pipeline
        self._residency = residency
        self._vision = vision
        self._weights = weights

    async def read(self) -> Iterable[Metric]:
        """Return all metrics."""
        return [*self._items(), *self._models(), *self._resource_metrics()]

    def _items(self) -> Iterator[Metric]:
        pipeline = self._pipeline
        yield build_info("worker", device=str(self._device), kernels=self._kernels, torch=torch.__version__)
        yield counter("zoofleet_worker_items_total", "Items processed, including errors.", pipeline.item_count)
        yield counter(
            "zoofleet_worker_item_errors_total",
            "Failed items, by error class and stage: read, decode, or run for all later stages.",
            pipeline.batcher.measurements.errors,
            "stage",
            "error",
        )
        yield counter(
            "zoofleet_worker_video_frames_total",
            "Frames of streamed videos that were analyzed.",
            pipeline.batcher.measurements.video_frames,
        )
        yield counter(
            "zoofleet_worker_gated_frames_total",
            "Frames that skipped a model because nothing moved.",
            pipeline.batcher.measurements.gated_frames,
        )
        yield counter(
            "zoofleet_worker_subimages_total",
            "Parts of images that ran through a model, by kind: tile or crop. Each also counts as an item.",
            pipeline.batcher.measurements.subimages,
            "kind",
        )
        yield gauge("zoofleet_worker_inflight_items", "Items in flight.", pipeline.inflight_count)
        yield gauge("zoofleet_worker_lanes", "Batches that can compute at once.", pipeline.batcher.lane_count)
        yield gauge("zoofleet_worker_streams", "Open streams, of items and of videos.", self._vision.stream_count)
        yield counter(
            "zoofleet_worker_live_dropped_frames_total",
            "Frames of live sources dropped because the models fell behind.",
            pipeline.batcher.measurements.dropped_frames,
        )

    def _models(self) -> Iterator[Metric]:
        models = dict(self._pipeline.batcher.measurements.models)
        yield histogram(
            "zoofleet_worker_stage_seconds",
            "Stage duration: decode, wait (for the device) and encode per item; forward per batch.",
            {
                (model, stage): getattr(measured, stage)
                for model, measured in models.items()
                for stage in ("decode", "wait", "forward", "encode")
            },
            "model",
            "stage",
        )
        yield histogram(
            "zoofleet_worker_batch_items",
            "Items per batch.",
            {(model,): measured.batch for model, measured in models.items()},
            "model",
        )
        yield counter(
            "zoofleet_worker_batch_slots_total",
            "Total capacity of the batches run. Divide batched items by this to get batch utilization.",
            {model: measured.most for model, measured in models.items()},
            "model",
        )
        yield counter(
            "zoofleet_worker_device_busy_seconds_total",
            "Device time per model. Its rate summed over all models is the device utilization.",
            {model: measured.busy for model, measured in models.items()},
            "model",
        )

    def _resource_metrics(self) -> Iterator[Metric]:
        residents = self._residency.residents
        memory = device_memory(self._device)
        for name, text, count in (
            ("used", "in use by all processes (for a CPU, on the whole machine)", memory.used),
            ("total", "in total", memory.total),
            ("reserved", "used by this process", memory.reserved),
        ):
            yield gauge(f"zoofleet_worker_device_memory_{name}_bytes", f"Device memory {text}.", count)
        sizes: Counter[str] = Counter()
        for resident in residents:
            sizes[metric_label(str(resident.name))] += resident.memory_bytes
        yield gauge(
            "zoofleet_worker_model_bytes",
            f"Memory of loaded models and their plans, for the {_MAX_RESIDENTS} largest.",
            with_most(sizes, _MAX_RESIDENTS),
            "model",
        )
        yield gauge("zoofleet_worker_models", "Loaded models.", len(residents))
        yield gauge("zoofleet_worker_model_budget_bytes", "Memory budget for loaded models.", self._residency.budget)
        yield counter(
            "zoofleet_worker_quantizations_total",
            "Models that this worker was asked to quantize, by outcome: succeeded or failed.",
            self._weights.quantizations,
            "outcome",
        )
        yield counter(
            "zoofleet_worker_onnx_process_failures_total",
            "Processes of ONNX models that were lost or killed, by cause: crash, device, memory or timeout.",
            process.FAILURES,
            "cause",
        )
        plans = Counter((status.plan.name, status.state.value) for each in residents for status in each.plans)
        yield gauge(
            "zoofleet_worker_plans",
            "Plans that loaded models use for FAST, by name and search state: building, ready or failed. A model has "
            "one per class of input shapes.",
            plans,
            "plan",
            "state",
        )
