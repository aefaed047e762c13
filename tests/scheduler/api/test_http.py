"""The HTTP API with fake workers. tests/cluster/test_http.py has real ones, and test_security.py the credentials."""

from __future__ import annotations

import asyncio
import io
import json
from contextlib import asynccontextmanager

import aiohttp
import pytest
from tests.support.ports import free_port
from tests.support.scheduler.fake_worker import label
from tests.support.waiting import until

from zoofleet import Classify, Detect, Precision
from zoofleet._wire.kinds import resolve
from zoofleet._wire.task_options import TASK_OPTIONS
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError, ResourceExhaustedError, UnavailableError
from zoofleet.scheduler import SchedulerConfig
from zoofleet.scheduler.api.http.bodies import Bodies
from zoofleet.scheduler.api.http.query import parameter_name, parse_query
from zoofleet.scheduler.fleet.registry import Fleet

PREDICT = "/v1/models/resnet50:predict"
FORM = {"content-type": "multipart/form-data; boundary=b"}
RAW = {"content-type": "application/x-www-form-urlencoded"}
DETECTOR = "fcos_resnet50_fpn"
MODELS = {"classify": "resnet18", "classify_clip": "r3d_18", "detect": DETECTOR, "estimate_flow": "raft_small"}


class Api:
    def __init__(self, port, scheduler):
        self.port = port
        self.statuses = scheduler._queue.counts.http_requests

    async def ask(self, data, path=PREDICT, method="POST", **options):
        async with aiohttp.request(method, f"http://127.0.0.1:{self.port}{path}", data=data, **options) as answer:
            return answer.status, await answer.json()

    async def refusal(self, *arguments, **options):
        status, record = await self.ask(*arguments, **options)
        return f"{status} {record['error']['message']}"

    @asynccontextmanager
    async def begin(self, header, body=b""):
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        try:
            writer.write(f"POST {PREDICT} HTTP/1.1\r\nhost: localhost\r\n{header}\r\n\r\n".encode() + body)
            yield reader
        finally:
            writer.close()


async def start(cluster, **changes):
    port = free_port()
    return Api(port, await cluster.start(http_address=f"127.0.0.1:{port}", **changes))


def form(*parts, end=b"--b--\r\n"):
    head = '--b\r\nContent-Disposition: form-data; name="{}"; filename="köln.jpg"\r\n\r\n'
    return b"".join(head.format(name).encode() + data + b"\r\n" for name, data in parts) + end


async def pieces(data, size):
    for start in range(0, len(data), size):
        yield data[start : start + size]


@pytest.mark.parametrize("option", TASK_OPTIONS, ids=lambda option: option.name)
def test_each_option_reaches_the_task(option):
    texts = {"tile_size": "512", "flow_size": "256", "crop_task": "resnet18", "categories": "person"}
    by_name = {each.name: each for each in TASK_OPTIONS}

    def pair(row):
        text = row.choices[-1] if row.choices else {bool: "true", int: "7", float: "0.25"}.get(row.type)
        return parameter_name(row), texts.get(row.name, text)

    query = [pair(option), *([pair(by_name[option.requires])] if option.requires else [])]
    for kind in option.kinds:
        task, _ = parse_query(MODELS[kind], query)
        resolve(task)
        assert option.name in {field.name for field, _ in getattr(task, kind).ListFields()}


def test_classification_options_apply_to_the_crops():
    query = "crop_model=resnet18 top_k=2 category=cat category=dog precision=fast pool=gpu"
    crop = Classify("resnet18", top_k=2, precision=Precision.FAST)
    task = Detect(DETECTOR, categories=["cat", "dog"], crop_task=crop, precision=Precision.FAST)
    assert parse_query(DETECTOR, [pair.split("=") for pair in query.split()]) == (task.to_proto(), "gpu")


@pytest.mark.parametrize(
    ("model", "query", "message"),
    [
        ("resnet18", "topk=3", "unknown query parameter 'topk'; accepted: precision, top_k"),
        ("resnet18", "top_k=3 top_k=3", "top_k is repeated"),
        ("resnet18", "top_k=", "top_k is ''"),
        ("resnet18", "top_k=99999999999", "at most 9 digits"),
        ("resnet18", "top_k=0", "1 to 1000"),
        ("resnet18", "embed=maybe", "true or false"),
        ("resnet18", "normalize=true", "normalize requires embed"),
        ("resnet18", "precision=int8", "exact or fast"),
        ("resnet18", "crop_model=resnet18", "crop_model is for detection; none of the models is a detector"),
        ("resnet18", "pool=No!", "pool is"),
        (DETECTOR, "top_k=3", "top_k is for classification"),
        (DETECTOR, "score_threshold=nan", "0 to 1"),
        (DETECTOR, "score_threshold=0,5", "a number"),
        (DETECTOR, "crop_margin=1", "crop_margin requires crop_model"),
        (DETECTOR, f"crop_model={DETECTOR}", "an image classifier"),
    ],
)
def test_a_wrong_query_is_named(model, query, message):
    with pytest.raises(InvalidArgumentError, match=message):
        resolve(parse_query(model, [pair.split("=") for pair in query.split()])[0])


async def test_a_listed_worker_takes_requests_although_the_routing_table_lags(cluster, monkeypatch):
    refresh = Fleet._refresh

    async def late(self, **options):
        await asyncio.sleep(0.3)
        await refresh(self, **options)

    monkeypatch.setattr(Fleet, "_refresh", late)
    api = await start(cluster)
    await cluster.start_worker("w")
    status, record = await api.ask(b"photo")
    assert status == 200, record


@pytest.mark.slow
async def test_every_kind_of_body_gives_the_same_bytes_to_the_worker(cluster):
    api = await start(cluster)
    assert (await api.refusal(b"x")).startswith("503 ")
    await cluster.start_worker("w")
    small = b"photo\r\n--c\r\n\0\xff\r\n"
    for data, size in ((small, 1), (b"large " + small * 300_000, 70_001)):
        body = form(("image", data))
        for item, sent, options in (
            (
                "0",
                io.BytesIO(data),
                {"headers": RAW, "expect100": True},
            ),
            ("0", pieces(data, size), {}),
            ("köln.jpg", pieces(body, size), {"headers": FORM}),
        ):
            status, record = await api.ask(sent, **options)
            assert (status, record["item"], record["labels"]) == (200, item, [label(data)])
    status, record = await api.ask(b"bad")
    assert (status, record["item"], record["error"]["type"]) == (400, "0", "InvalidMediaError")
    assert (await api.ask(b"away 1"))[0] == 503
    assert api.statuses == {"200": 6, "400": 1, "503": 2}

    async with api.begin("content-length: 10", b"sleep 9999"):
        await until(lambda: "sleep 9999" in cluster.log.read_text("latin-1"))
    await until(lambda: api.statuses["499"] and cluster.log.read_text("latin-1").endswith("stream ended\n"))


@pytest.mark.slow
async def test_an_item_that_kills_workers_is_retried_once(cluster):
    api = await start(cluster)
    for name in "abc":
        await cluster.start_worker(name)
    assert (await api.refusal(b"poison")).startswith("503 ")
    assert cluster.executions() == ["poison"] * 2


async def test_bad_requests_are_refused_before_a_worker_is_needed(cluster):
    api, image = await start(cluster, max_item_bytes=1000), ("image", b"x")
    for data, options, expected in (
        (b"", {}, "400 the request has 0 non-empty files"),
        (b"x", {"path": "/v1/models/raft_small:predict"}, "400 the request has 1 non-empty files; accepted: 2"),
        (b"x", {"path": "/v1/models/nonesuch:predict"}, "404 "),
        (b"x", {"path": "/v1/models/resnet18@nobodys:predict"}, "404 "),
        (b"x", {"path": "/v1/models/resnet18"}, "404 no route"),
        (None, {"method": "GET"}, "405 "),
        (form(("file", b"x")), {"headers": FORM}, "400 the form has a field 'file'"),
        (form(image, ("top_k", b"1")), {"headers": FORM}, "400 the form has a field 'top_k'"),
        (form(image, image), {"headers": FORM}, "400 the form has too many"),
        (form(image, end=b""), {"headers": FORM}, "400 the multipart body ends before"),
        (b"--b\r\nno header\r\n\r\n", {"headers": FORM}, "400 the multipart body is malformed"),
        (form(image), {"headers": {"content-type": "multipart/form-data"}}, "400 Content-Type"),
        (b"x", {"headers": {"content-encoding": "gzip"}}, "400 Content-Encoding"),
        (b"x" * 1001, {}, "413 "),
        (pieces(b"x" * 100_000, 600), {}, "413 "),
        (b"x", {"headers": {"origin": "http://elsewhere.example"}}, "403 "),
        (b"x", {"headers": {"host": f"rebound.example:{api.port}"}}, "403 the host is"),
    ):
        assert (await api.refusal(data, **options)).startswith(expected), options
    for header in (f"expect: 100-continue\r\ncontent-length: {10**15}", "padding: " + "x" * 20_000):
        async with api.begin(header) as reader:
            assert (await reader.readline()).split()[1] == (b"413" if "expect" in header else b"400")
    _, document = await api.ask(None, "/openapi.json", "GET")
    assert all(f'"name": "{parameter_name(option)}"' in json.dumps(document) for option in TASK_OPTIONS)


async def test_health_and_the_list_of_models(cluster):
    api = await start(cluster)

    async def is_healthy():
        return await api.ask(None, "/healthz", "GET") == (200, {"status": "ok"})

    await until(is_healthy)
    status, listing = await api.ask(None, "/v1/models", "GET")
    assert status == 200 and {"model": DETECTOR, "task": "detect"} in listing["models"]


async def test_a_slow_body_is_cut_off(cluster):
    api = await start(cluster, http_timeout=0.2)
    async with api.begin("content-length: 10", b"half") as reader:
        answer = await reader.read()
    assert answer.startswith(b"HTTP/1.1 408") and b"--http-timeout" in answer


def test_one_tenant_leaves_memory_for_others():
    bodies = Bodies(SchedulerConfig(max_http_bytes=100))
    for _ in range(2):
        with bodies.reserving("a") as first, bodies.reserving("b") as second, bodies.reserving("c") as third:
            first(50)
            with pytest.raises(ResourceExhaustedError):
                first(1)
            second(50)
            with pytest.raises(ResourceExhaustedError):
                third(1)


async def test_the_address_is_not_opened_by_accident(cluster):
    with pytest.raises(FailedPreconditionError, match="--insecure"):
        await cluster.start(http_address="0.0.0.0:0")
    address = f"127.0.0.1:{free_port()}"
    with pytest.raises(UnavailableError, match="cannot serve the HTTP API"):
        await cluster.start(http_address=address, status_address=address)
