"""Jobs, leases and results as Redis and the blob store hold them."""

from zoofleet._compat.modules import forward

__getattr__ = forward(__name__)
