"""Flat listings of buckets, public buckets and the S3 connection pool, against a server that counts requests."""

from __future__ import annotations

import asyncio
import datetime as dt
import gc
import itertools
import random
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from benchmarks.harness.slow_server import Site, s3_environment, serving
from fsspec.asyn import get_loop
from tests.support.waiting import block_until

from zoofleet._inputs.cursors import UNCOUNTED
from zoofleet._storage import object_files
from zoofleet._storage.storage import Storage
from zoofleet.errors import (
    CredentialsError,
    InvalidArgumentError,
    ItemTooLargeError,
    NotFoundError,
    PermissionDeniedError,
    UnavailableError,
)
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.manifests.reader import ManifestReader, check_manifest
from zoofleet.scheduler.reading.turns import Turns
from zoofleet.v1 import jobs_pb2

STORAGE = Storage(["s3://", "gs://", "az://", "memory://", "file:///"])


@pytest.fixture(scope="module")
def server() -> Iterator[Site]:
    with serving(Site()) as site, pytest.MonkeyPatch.context() as patched:
        for name, value in s3_environment(site.url).items():
            patched.setenv(name, value)
        object_files._shared.cache_clear()
        yield site
        object_files._shared.cache_clear()


@pytest.fixture
def site(server: Site) -> Site:
    server.counts.clear()
    server.page_sizes, server.latency = (), 0.0
    return server


def listed(uri: str, after: str = "") -> list[str]:
    folder = uri[: uri.index("/in/") + 4]
    return [each.removeprefix(folder) for each in STORAGE.list(uri, after and folder + after)]


def reader_of(uri: str, **settings: float) -> ManifestReader:
    job = SimpleNamespace(
        spec=jobs_pb2.Job(manifest_uri=uri),
        items=0,
        tail="",
        last="",
        skipped=UNCOUNTED,
        cursor=None,
        warnings=[],
        table_version=None,
    )
    return ManifestReader(STORAGE, job, SchedulerConfig(**settings), Turns())


def test_folders_cost_no_requests(site: Site) -> None:
    site.keys = [f"in/{number:04}/a.jpg" for number in range(4000)]
    assert list(STORAGE.list("s3://b/in/")) == [f"s3://b/{key}" for key in site.keys]
    assert site.counts["requests"] == 4


def test_short_and_empty_pages_are_followed(site: Site) -> None:
    site.keys, site.page_sizes = [f"in/{number}" for number in range(10)], [0, 3, 0, 0, 2]
    assert listed("s3://b/in/") == list("0123456789")
    with pytest.raises(NotFoundError):
        list(STORAGE.list("s3://b/out/"))


def test_large_folders_that_cannot_match_are_skipped(site: Site) -> None:
    inner = [f"in/{folder}/{number:04}.jpg" for folder in (".cache", "a") for number in range(1000)]
    site.keys, site.page_sizes = sorted([*inner, "in/a.jpg", "in/a0.jpg"]), itertools.repeat(10)
    assert listed("s3://b/in/*.jpg") == ["a.jpg", "a0.jpg"]
    assert site.counts["requests"] <= 4


@pytest.mark.parametrize("pattern", ["", "*", "a*/*", "**/b", "a/**", "*/[ab]/?"])
def test_buckets_list_and_resume_like_local_folders(site: Site, tmp_path, pattern: str) -> None:
    generator = random.Random(7)
    names = ["a", "a-", "a.b", "a0", "b", ".h", "Z"]
    paths = {"/".join(generator.choices(names, k=generator.randint(1, 3))) for _ in range(120)}
    paths = {path for path in paths if not any(other.startswith(f"{path}/") for other in paths)} | {"a1", "b0/a/1"}
    for path in paths:
        (tmp_path / "in" / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "in" / path).touch()
        STORAGE.write(f"memory://like-local/in/{path}", b"")
    site.keys = sorted(["in/", "in/a/", "inner", *(f"in/{path}" for path in paths)])
    site.page_sizes = itertools.cycle([2, 20])
    expected = listed(f"file://{tmp_path}/in/{pattern}")
    assert expected
    for place in (0, 1, len(expected) // 2, len(expected)):
        for bucket in ("s3://b", "memory://like-local"):
            assert listed(f"{bucket}/in/{pattern}", expected[place - 1] if place else "") == expected[place:]


def test_only_anonymous_prefixes_are_read_unsigned(site: Site) -> None:
    site.keys = ["in/a"]
    storage = Storage(["s3://"], anonymous=["s3://open"])
    assert [storage.read(uri, 4) for uri in storage.list("s3://open/in/")] == [b"data"]
    assert storage.read("s3://open/in/a", 4) == b"data"
    assert not site.counts["signed"]
    assert storage.read("s3://opener/in/a", 4) == b"data"
    assert site.counts["signed"] == 1


@pytest.mark.parametrize("key", ["a.jpg", "a b+c%41#?~*.jpg", "猫//é.jpg"])
def test_direct_reads_are_signed_as_botocore_signs(site: Site, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_RESPONSE_CHECKSUM_VALIDATION", "when_required")  # or botocore signs one more header
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-north-1")
    site.keys, storage = sorted(["first", key]), Storage(["s3://b"], connections=1)
    storage.read("s3://b/first", 4)
    assert storage.read(f"s3://b/{key}", 4) == b"data"
    direct = site.last_request
    signed_at = dt.datetime.strptime(re.search(r"(?i)X-Amz-Date: (\w+)", direct)[1], "%Y%m%dT%H%M%SZ")
    monkeypatch.setattr("botocore.auth.get_current_datetime", lambda: signed_at)
    object_files._client("s3", False, 1).files.cat_file(f"s3://b/{key}", max_concurrency=1)
    assert "User-Agent: zoofleet" in direct and "User-Agent: zoofleet" not in site.last_request
    assert re.search("Authorization: [^\r]+", direct)[0] in site.last_request
    with pytest.raises(NotFoundError):
        storage.read("s3://b/missing", 4)
    with pytest.raises(ItemTooLargeError):
        storage.read("s3://b/first", 3)


def test_a_refused_direct_read_falls_back_to_s3fs(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    answer, refusal = site.answer, b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"
    monkeypatch.setattr(site, "answer", lambda head: refusal if "User-Agent: zoofleet" in head else answer(head))
    site.keys = ["a"]
    assert [STORAGE.read("s3://b/a", 4) for _ in range(3)] == [b"data"] * 3


@pytest.mark.slow
def test_s3_reads_as_many_objects_at_once_as_the_pool_allows(site: Site) -> None:
    site.keys, site.latency = ["a"], 2.0
    storage = Storage(["s3://b"], connections=24)
    with ThreadPoolExecutor(24) as threads:
        assert set(threads.map(lambda _: storage.read("s3://b/a", 4), range(24))) == {b"data"}
    assert site.counts["peak"] > 10


async def test_items_are_passed_on_while_the_listing_continues(site: Site) -> None:
    site.keys, site.page_sizes = ["in/a", "in/b"], itertools.chain([1], itertools.repeat(0))
    reader = reader_of("s3://b/in/")
    await reader.read(1000)
    assert ([item.item_id for item in reader.page], reader.is_complete) == (["s3://b/in/a"], False)
    site.page_sizes = ()
    while not reader.is_complete:
        await reader.read(1000)
    assert [item.item_id for item in reader.page] == ["s3://b/in/a", "s3://b/in/b"]


@pytest.mark.slow
async def test_a_slow_listing_does_not_time_out_and_an_abandoned_one_stops(site: Site) -> None:
    site.keys, site.page_sizes, site.latency = ["in/a"], itertools.repeat(0), 0.02
    await check_manifest(STORAGE, jobs_pb2.Job(manifest_uri="s3://b/in/"), SchedulerConfig())
    while not site.counts["requests"]:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    reader = reader_of("s3://b/in/", load_timeout=2.0)
    with pytest.raises(TimeoutError) as raised:
        await asyncio.wait_for(reader.read(1000), 3.0)
    assert type(raised.value) is TimeoutError  # not the reader's DeadlineExceededError
    reader.rest()
    requests = site.counts["requests"]
    await asyncio.sleep(0.5)
    assert site.counts["requests"] <= requests + 1


def use(files: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_files, "_client", lambda *_: object_files._Client(files))


def test_gcs_markers_are_no_files(monkeypatch: pytest.MonkeyPatch) -> None:
    pages = {
        None: {"items": [{"name": "in/"}, {"name": "in/a"}], "nextPageToken": "1"},
        "1": {"nextPageToken": "2"},
        "2": {"items": [{"name": "in/b/"}, {"name": "in/b/c"}]},
    }
    use(SimpleNamespace(call=lambda *_, **query: pages[query.get("pageToken")]), monkeypatch)
    assert listed("gs://b/in/") == ["a", "b/c"]
    assert listed("gs://b/in/", "a") == ["b/c"]


def test_azure_with_a_hierarchical_namespace_lists_in_the_same_order(monkeypatch: pytest.MonkeyPatch) -> None:
    async def each(values):
        for value in values:
            yield value

    def blob(name: str) -> SimpleNamespace:
        return SimpleNamespace(name=f"in/{name}", etag="1", metadata={"hdi_isfolder": "true"} if name == "a" else None)

    pages = each(each(map(blob, page)) for page in (["0"], ["a", "a/x"], ["a.jpg", "b"]))
    container = SimpleNamespace(list_blobs=lambda **_: SimpleNamespace(by_page=lambda: pages))
    service = SimpleNamespace(get_container_client=lambda _: container)
    use(SimpleNamespace(loop=get_loop(), service_client=service), monkeypatch)
    assert listed("az://b/in/") == ["0", "a.jpg", "a/x", "b"]


@pytest.mark.parametrize(
    ("raised", "expected"),
    [
        (OSError("Forbidden: b/a\nno access"), PermissionDeniedError),
        (ValueError("Bad Request: b/a\ninvalid name"), InvalidArgumentError),
        (type("HttpError", (Exception,), {"code": 401})(), CredentialsError),
        (type("HttpResponseError", (Exception,), {"status_code": 403})(), PermissionDeniedError),
        (type("HttpResponseError", (Exception,), {"status_code": 503})(), UnavailableError),
    ],
)
def test_refusals_of_gcs_and_azure_are_typed(raised: Exception, expected: type, monkeypatch) -> None:
    def call(*_, **__) -> None:
        raise raised

    use(SimpleNamespace(call=call, base=""), monkeypatch)
    with pytest.raises(expected):
        STORAGE.read("gs://b/a", 4)


def test_forbidden_objects_do_not_pile_up_clients(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    answer, refusal = site.answer, b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n"
    monkeypatch.setattr(site, "answer", lambda head: refusal if "/secret " in head else answer(head))
    site.keys, storage = ["a"], Storage(["s3://b"], connections=3)

    def client_after_a_refusal():
        assert storage.read("s3://b/a", 4) == b"data"
        with pytest.raises(PermissionDeniedError):
            storage.read("s3://b/secret", 4)
        return object_files._client("s3", False, 3, "")

    monkeypatch.setattr(object_files, "_DENIED_IDLE_SECONDS", 100.0)
    first = client_after_a_refusal()
    first.created -= 200
    assert client_after_a_refusal() is first  # it works for other objects
    sessions = list(first.files.s3._endpoint.http_session._sessions.values())
    first.succeeded -= 200
    del first
    assert storage.read("s3://b/a", 4) == b"data"
    gc.collect()
    assert sessions
    block_until(lambda: all(each.closed for each in sessions), "the replaced client is closed")
