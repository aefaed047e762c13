"""Objects in buckets of a real S3 server on this machine."""

from __future__ import annotations

from unittest import mock

import pytest
from benchmarks.harness.slow_server import Site, serving
from tests.support.s3 import SECRET, point_at, s3

from zoofleet._storage import object_files
from zoofleet._storage.storage import Storage
from zoofleet.errors import (
    FailedPreconditionError,
    InvalidArgumentError,
    ItemTooLargeError,
    NotFoundError,
    PermissionDeniedError,
    UnavailableError,
    ZoofleetError,
)

__all__ = ["s3"]  # a fixture


def test_objects_are_written_read_and_deleted(s3: Storage) -> None:
    uri = "s3://bucket/in/a b#?%41.jpg"
    s3.write(uri, b"first")
    s3.write(uri, b"second")
    assert s3.read(uri, 6) == b"second"
    with s3.open(uri) as file:
        assert file.read(3) == b"sec"
        file.seek(-1, 2)
        assert file.read() == b"d"
    with pytest.raises(ItemTooLargeError, match="more than 5 bytes"):
        s3.read(uri, 5)
    s3.delete(uri)
    s3.delete(uri)
    for act in (s3.open, lambda uri: s3.read(uri, 9)):
        with pytest.raises(NotFoundError, match="no such file"):
            act(uri)
    s3.write(uri, b"")
    assert s3.read(uri, 9) == b""


def test_a_replaced_object_is_not_read_as_one_with_the_old(s3: Storage) -> None:
    uri = "s3://bucket/in/large"
    s3.write(uri, b"1" * 20_000_000)
    with s3.open(uri) as file:
        assert file.read(1) == b"1"
        s3.write(uri, b"2" * 20_000_000)
        with pytest.raises(UnavailableError):
            file.read()


@pytest.mark.slow
def test_long_lists_come_in_pages(s3: Storage, monkeypatch: pytest.MonkeyPatch) -> None:
    names = sorted([f"{number:03}" for number in range(40)] + ["010/a", "010/b/c", "0100", "010-", "é/1", "x/é"])
    for name in names:
        s3.write(f"s3://bucket/in/many/{name}", b"")
    object_files._client("s3", False, 64).files.touch("s3://bucket/in/many/010/")  # as some programs mark a folder
    files = object_files._client("s3", False, 64).files
    calls: list[str] = []
    call_s3 = files.call_s3

    def call(method: str, **options: object) -> object:
        calls.append(method)
        return call_s3(method, MaxKeys=7, **options)

    monkeypatch.setattr(files, "call_s3", call)
    uris = [f"s3://bucket/in/many/{name}" for name in names]
    assert list(s3.list("s3://bucket/in/many/")) == uris
    assert len(calls) > 5
    for position, uri in enumerate(uris):
        assert list(s3.list("s3://bucket/in/many/", uri)) == uris[position + 1 :]
    assert list(s3.list("s3://bucket/in/many/*/[a-z]")) == ["s3://bucket/in/many/010/a"]


def test_a_folder_without_its_slash_gets_a_hint(s3: Storage) -> None:
    s3.write("s3://bucket/in/flat/a.jpg", b"")
    with pytest.raises(InvalidArgumentError, match="end the URI with '/'"):
        s3.open("s3://bucket/in/flat")


def test_other_places_are_denied_or_missing(s3: Storage) -> None:
    for uri in ("s3://bucket/inner", "s3://bucket/in/../x", "s3://other/in/x", "s3://key:secret@bucket/in/x"):
        with pytest.raises(PermissionDeniedError):
            s3.write(uri, b"x")
    for uri in ("s3://nowhere/", "s3://bucket/nothing/"):
        with pytest.raises(NotFoundError):
            list(Storage([uri]).list(uri))
        with pytest.raises(NotFoundError):
            Storage([uri]).read(f"{uri}x", 9)


@pytest.mark.slow
def test_a_store_that_is_away_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(Site()) as closed:
        point_at(closed.url, monkeypatch)
    object_files._shared.cache_clear()
    try:
        with pytest.raises(UnavailableError) as raised:
            Storage(["s3://bucket"]).read("s3://bucket/x", 9)
    finally:
        object_files._shared.cache_clear()
    assert SECRET not in str(raised.value)


def test_missing_packages_and_credentials_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    object_files._shared.cache_clear()
    with (
        mock.patch("fsspec.filesystem", side_effect=ImportError),
        pytest.raises(FailedPreconditionError, match=r"\.\[gcs\]"),
    ):
        Storage(["gs://bucket"]).read("gs://bucket/x", 9)
    with serving(Site()) as closed:
        point_at(closed.url, monkeypatch)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(ZoofleetError, match=r"credentials.*--anonymous-prefix"):
        Storage(["s3://bucket"]).read("s3://bucket/x", 9)
    object_files._shared.cache_clear()
