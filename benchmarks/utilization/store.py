"""A bucket and web hosts on the loopback interface that answer as slowly as remote ones."""

from __future__ import annotations

import asyncio
import threading
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qsl, unquote
from xml.sax.saxutils import escape

HOSTS: Final = [f"127.0.0.{number}" for number in range(1, 17)]
BUCKET: Final = "bucket"
HANGING: Final = "hanging/"
"""Requests for keys with this prefix are never answered."""

_PAGE_KEYS: Final = 1000
_DATE: Final = "2026-01-01T00:00:00.000Z"

_Response = tuple[int, dict[str, object], bytes | memoryview]


@dataclass
class Store:
    """Objects at `/bucket/KEY` on each of `HOSTS`, with the part of S3's API that jobs use.

    Attributes:
        latency: seconds before each response.
        bytes_per_second: the speed of one connection.
        objects: the contents by key.
        port: the port, once it is served.
    """

    latency: float
    bytes_per_second: float
    objects: dict[str, bytes] = field(default_factory=dict)
    port: int = 0

    def url(self, host: int = 0) -> str:
        return f"http://{HOSTS[host % len(HOSTS)]}:{self.port}"

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the requests of one connection."""
        with suppress(OSError, EOFError, asyncio.CancelledError), closing(writer):
            while True:
                line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                method, target, _ = line.split(" ")
                headers = {name.lower(): value.strip() for name, _, value in (each.partition(":") for each in lines)}
                path, _, query = target.partition("?")
                key = unquote(path).removeprefix(f"/{BUCKET}").removeprefix("/")
                if key.startswith(HANGING):
                    await reader.read()
                    return
                if "expect" in headers:
                    writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
                sent = await reader.readexactly(int(headers.get("content-length", 0)))
                status, fields, body = self._answer(method, key, dict(parse_qsl(query)), headers, sent)
                head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
                head = f"HTTP/1.1 {status} -\r\nContent-Length: {len(body)}\r\n{head}\r\n"
                body = b"" if method == "HEAD" else body
                await asyncio.sleep(self.latency + (len(sent) + len(body)) / self.bytes_per_second)
                writer.write(head.encode() + body)
                await writer.drain()

    def _answer(self, method: str, key: str, query: dict[str, str], headers: dict[str, str], sent: bytes) -> _Response:
        if not key:
            return 200, {}, self._listing(query)
        if method == "DELETE":
            self.objects.pop(key, None)
            return 204, {}, b""
        source = unquote(headers.get("x-amz-copy-source", "")).lstrip("/").removeprefix(f"{BUCKET}/")
        if method == "PUT" and not source:
            if "if-none-match" in headers and key in self.objects:
                return 412, {}, b"<Error><Code>PreconditionFailed</Code></Error>"
            self.objects[key] = sent
            return 200, {"ETag": _etag(sent)}, b""
        if (data := self.objects.get(source or key)) is None:
            return 404, {}, b"<Error><Code>NoSuchKey</Code></Error>"
        if source:
            self.objects[key] = data
            return 200, {}, f"<CopyObjectResult><ETag>{_etag(data)}</ETag></CopyObjectResult>".encode()
        if "range" not in headers:
            return 200, {"ETag": _etag(data)}, data
        first, _, last = headers["range"].removeprefix("bytes=").partition("-")
        start = int(first) if first else max(len(data) - int(last), 0)
        if not (part := memoryview(data)[start : int(last) + 1 if first and last else None]):
            return 416, {}, b"<Error><Code>InvalidRange</Code></Error>"
        return 206, {"ETag": _etag(data), "Content-Range": f"bytes {start}-{start + len(part) - 1}/{len(data)}"}, part

    def _listing(self, query: dict[str, str]) -> bytes:
        prefix, after = query.get("prefix", ""), query.get("continuation-token") or query.get("start-after", "")
        keys = sorted(key for key in list(self.objects) if key.startswith(prefix) and key > after)
        page = keys[: min(int(query.get("max-keys", _PAGE_KEYS)), _PAGE_KEYS)]
        rows = [
            f"<Contents><Key>{escape(key)}</Key><LastModified>{_DATE}</LastModified>"
            f"<ETag>{_etag(self.objects[key])}</ETag><Size>{len(self.objects[key])}</Size></Contents>"
            for key in page
        ]
        if is_truncated := len(keys) > len(page):
            rows.append(f"<NextContinuationToken>{escape(page[-1])}</NextContinuationToken>")
        rows.append(f"<KeyCount>{len(page)}</KeyCount><IsTruncated>{str(is_truncated).lower()}</IsTruncated>")
        return f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode()


def _etag(data: bytes) -> str:
    return f'"{len(data):x}-{zlib.crc32(data[:1024]):x}"'


@contextmanager
def serving(store: Store) -> Iterator[Store]:
    """Serve a store in a thread."""
    started: Future[Callable[[], object]] = Future()

    async def serve() -> None:
        loop, stop, servers = asyncio.get_running_loop(), asyncio.Event(), []
        for host in HOSTS:
            servers.append(await asyncio.start_server(store.serve, host, store.port, backlog=4096))
            store.port = servers[0].sockets[0].getsockname()[1]
        started.set_result(lambda: loop.call_soon_threadsafe(stop.set))
        await stop.wait()
        for server in servers:
            server.close()

    thread = threading.Thread(target=lambda: asyncio.run(serve()), name="store", daemon=True)
    thread.start()
    stop = started.result(60)
    try:
        yield store
    finally:
        stop()
        thread.join()
