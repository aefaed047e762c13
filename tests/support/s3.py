"""A local S3 server. Test modules import the fixture."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from moto.server import ThreadedMotoServer

from zoofleet._serving.storage import object_files
from zoofleet._serving.storage.storage import Storage

SECRET = "wJalrXUtnFEMIK7MDENGbPxRfiCYEXAMPLEKEY"


@pytest.fixture(scope="module")
def s3() -> Iterator[Storage]:
    """A bucket, of which a folder is allowed."""
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    with pytest.MonkeyPatch.context() as patched:
        host, port = server.get_host_and_port()
        patched.setenv("AWS_ENDPOINT_URL", f"http://{host}:{port}")
        patched.setenv("AWS_ACCESS_KEY_ID", "anyone")
        patched.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        patched.setenv("AWS_DEFAULT_REGION", "us-east-1")
        object_files._shared.cache_clear()
        # A process may run this twice, and moto keeps its buckets.
        object_files._file_system("s3").makedirs("bucket", exist_ok=True)
        yield Storage(["s3://bucket/in"])
        object_files._shared.cache_clear()
    server.stop()
