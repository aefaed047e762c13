"""Models of known size, for tests of memory budgets."""

from __future__ import annotations

from zoofleet._catalog import ModelName

SMALL = ModelName.parse("mobilenet_v3_large@random")  # 22 MB
SMALLER = ModelName.parse("mobilenet_v2@random")  # 14 MB
TINY = ModelName.parse("raft_small@random")  # 4 MB
