"""Jobs, leases and results as Redis and the blob store hold them."""
