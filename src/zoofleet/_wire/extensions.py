"""Extended tasks: those with options that older schedulers and workers would silently ignore.

Schedulers send them only to workers that announce `serves_extended_tasks`. Workers confirm them with a field named
`extended`, and jobs are sent as `JobSpec.strict_job`, which older schedulers reject.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import Message

from zoofleet.errors import UnimplementedError
from zoofleet.v1 import vision_pb2

__all__ = ["DESCRIPTIVE_FIELDS", "check_confirmed", "header_is_extended", "is_extended", "unsupported"]

DESCRIPTIVE_FIELDS: Final = ("model_name", "category_ids")
"""The fields of a task that describe its custom weights. They change no outcome, so a worker may ignore them."""

_BASIC_FIELDS: Final = {
    "Task": {"model", "precision", "classify", "segment", "detect", "classify_clip", "estimate_flow", "video"},
    "ClassifyOptions": {"top_k"},
    "SegmentOptions": set(),
    "DetectOptions": {"score_threshold", "max_detections", "mask_encoding"},
    "ClassifyClipOptions": {"top_k", "num_frames"},
    "EstimateFlowOptions": {"num_flow_updates", "flow_encoding"},
    "VideoTaskOptions": {"frame_step", "frames_per_second", "key_frames", "clip_stride", "track"},
}
"""The fields that workers without `serves_extended_tasks` know. Any field added later is an extension."""


def is_extended(task: Message) -> bool:
    """Return whether a task, or one of its option messages, sets a field that older workers ignore."""
    basic = _BASIC_FIELDS[task.DESCRIPTOR.name]
    return any(
        field.name not in basic or (field.message_type is not None and is_extended(value))
        for field, value in task.ListFields()
        if field.name not in DESCRIPTIVE_FIELDS
    )


def header_is_extended(header: vision_pb2.VideoHeader) -> bool:
    """Return whether any task of a video is extended."""
    return any(map(is_extended, (*header.tasks, *header.task_options)))


def check_confirmed(task: vision_pb2.Task, result: vision_pb2.Result) -> None:
    """Raise UnimplementedError if a successful result comes from a worker that ignored options of the task."""
    if not result.extended and not result.HasField("error") and is_extended(task):
        raise unsupported("worker")


def unsupported(server: str) -> UnimplementedError:
    """Return the error for a `scheduler` or `worker` that does not support an extended task."""
    return UnimplementedError(f"the {server} is too old for the task's options and would ignore them; upgrade it")
