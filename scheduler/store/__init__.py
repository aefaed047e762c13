"""The Redis connection, key names and Lua scripts."""

from zoofleet._compat.modules import forward

__getattr__ = forward(__name__)
