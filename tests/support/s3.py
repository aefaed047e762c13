"""A local S3 server. Test modules import the fixture."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from benchmarks.harness.slow_server import s3_environment
from moto.server import ThreadedMotoServer

from zoofleet._storage import object_files
from zoofleet._storage.storage import Storage

SECRET = "wJalrXUtnFEMIK7MDENGbPxRfiCYEXAMPLEKEY"


def point_at(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (s3_environment(url) | {"AWS_SECRET_ACCESS_KEY": SECRET}).items():
        monkeypatch.setenv(name, value)


def empty_bucket(files) -> None:
    """Create the bucket, or empty it: moto keeps its buckets for the life of the process."""
    files.makedirs("bucket", exist_ok=True)
    # `files.rm` would take keys such as `[g]` for patterns.
    while left := files.call_s3("list_objects_v2", Bucket="bucket").get("Contents"):
        files.call_s3("delete_objects", Bucket="bucket", Delete={"Objects": [{"Key": each["Key"]} for each in left]})
    files.invalidate_cache()


@pytest.fixture(scope="module")
def s3() -> Iterator[Storage]:
    """A bucket, of which a folder is allowed."""
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    with pytest.MonkeyPatch.context() as patched:
        host, port = server.get_host_and_port()
        point_at(f"http://{host}:{port}", patched)
        object_files._shared.cache_clear()
        empty_bucket(object_files._client("s3", False, 64).files)
        yield Storage(["s3://bucket/in"])
        object_files._shared.cache_clear()
    server.stop()
