"""Fixtures for tests of a whole cluster."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.cluster import Cluster

from zoofleet._local.redis_server import RedisServer


@pytest.fixture
def cluster(redis_server: RedisServer, tmp_path: Path) -> Iterator[Cluster]:
    """A cluster with nothing but its redis-server running."""
    cluster = Cluster(redis_server.url, tmp_path / "cluster.log")
    try:
        yield cluster
    finally:
        cluster.close()
        print((tmp_path / "cluster.log").read_text(errors="replace"))  # shown where the test fails
