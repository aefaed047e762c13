"""Decides how long results may wait for their part to fill."""

from __future__ import annotations

import time
from typing import Final

from zoofleet._reruns.present_parts import updates_parts
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.queue.records import JobRecord
from zoofleet.v1 import jobs_pb2

_MIN_SECONDS: Final = 30.0
_MAX_SECONDS: Final = 900.0
_AGE_SHARE: Final = 0.1
"""An open job's results wait for this share of its age, so that a job that stays open for weeks writes few files."""


def is_open_ended(job: JobRecord) -> bool:
    """Return whether a job may stay open indefinitely. A job with an input key uploads a finite input."""
    return job.is_open and not job.input_key


def commit_interval(job: JobRecord, config: SchedulerConfig) -> float:
    """Return the seconds after which even a small part is written; 0 for never."""
    # Tracks are replayed in parts of full size, and an update's parts stay hidden until its job ends.
    if job.spec.tasks[0].HasField("video") or updates_parts(job.spec):
        return 0.0
    if job.spec.output.format == jobs_pb2.Output.FORMAT_DELTA and config.table_commit_interval:
        return config.table_commit_interval
    if not is_open_ended(job):
        return 0.0
    return min(max(_MIN_SECONDS, _AGE_SHARE * (time.time() - job.create / 1000)), _MAX_SECONDS)
