"""Fixtures: schedulers that read the inputs."""

from tests.support.scheduler.fixtures import cluster, short_timeouts

__all__ = ["cluster", "short_timeouts"]
