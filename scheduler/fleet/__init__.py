"""The worker registry, routing, chunk sizing and backlog estimates."""

from zoofleet._compat.modules import forward

__getattr__ = forward(__name__)
