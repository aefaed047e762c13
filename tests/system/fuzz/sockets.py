"""Connections that speak no HTTP/2, or speak it in a way that no client would."""

from __future__ import annotations

import asyncio
import random
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RESET, SETTINGS, _PING, _WINDOW, _CONTINUATION = 0, 1, 3, 4, 6, 8, 9
_END_STREAM, _END_HEADERS = 1, 4


def frame(kind: int, flags: int, stream: int, payload: bytes = b"", length: int | None = None) -> bytes:
    """Return a frame; `length` is what it says of its payload where that is a lie."""
    size = len(payload) if length is None else length
    return struct.pack(">I", size)[1:] + bytes([kind, flags]) + struct.pack(">I", stream) + payload


def _text(name: bytes, value: bytes) -> bytes:
    """A header that HPACK neither shortens nor remembers; both are shorter than 127 bytes."""
    return b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value


def call(stream: int, path: bytes = b"/zoofleet.v1.Models/ListModels", *more: bytes) -> bytes:
    """Return the headers of a call, with further ones at the end."""
    fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", path), (b":authority", b"x")]
    fields += [(b"te", b"trailers"), (b"content-type", b"application/grpc")]
    return frame(_HEADERS, _END_HEADERS, stream, b"".join(_text(*field) for field in fields) + b"".join(more))


def odd_bytes(rng: random.Random) -> bytes:
    """What a connection sends."""
    opened = PREFACE + frame(SETTINGS, 0, 0)
    kinds: list[Callable[[], bytes]] = [
        lambda: rng.randbytes(rng.randrange(1, 400)),
        lambda: b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        lambda: b"\x16\x03\x01\x02\0\x01\0\x01\xfc\x03\x03" + rng.randbytes(60),  # TLS, where there is none
        lambda: PREFACE[: rng.randrange(1, len(PREFACE))],
        lambda: opened + rng.randbytes(rng.randrange(1, 400)),
        lambda: opened + frame(rng.randrange(12), rng.randrange(256), rng.choice([0, 1, 2**31 - 1]), rng.randbytes(9)),
        lambda: opened + frame(_HEADERS, _END_HEADERS, 1, rng.randbytes(40)),  # no HPACK
        lambda: opened + frame(_DATA, 0, 1, b"x" * 9, length=2**24 - 1),
        lambda: opened + frame(_WINDOW, 0, 0, b"\x7f\xff\xff\xff") * 3,
        lambda: opened + frame(_PING, 0, 0, bytes(8)) * 200,
        lambda: opened + b"".join(call(n) + frame(_RESET, 0, n, bytes(4)) for n in range(1, 400, 2)),  # rapid reset
        # Headers that never end, and some that are too large.
        lambda: opened + frame(_HEADERS, 0, 1) + frame(_CONTINUATION, 0, 1, _text(b"a", b"b" * 99) * 9) * 60,
        lambda: opened + call(1, b"/a/b", *[_text(b"x%d" % n, b"y" * 120) for n in range(100)]),
        lambda: opened + call(1, rng.choice([b"", b"/", b"//", b"x", b"/zoofleet.v1.Jobs/", b"/\xff/\xff"])),
        # Messages that announce more than comes, or say that they are compressed.
        lambda: opened + call(1) + frame(_DATA, _END_STREAM, 1, b"\0\xff\xff\xff\xffabc"),
        lambda: opened + call(1) + frame(_DATA, 0, 1, b"\0\0\0\0\x09abc"),
        lambda: (
            opened
            + call(1, b"/zoofleet.v1.Models/ListModels", _text(b"grpc-encoding", rng.choice([b"gzip", b"x", b"\xff"])))
            + frame(_DATA, _END_STREAM, 1, b"\1\0\0\0\x03abc")
        ),
        lambda: opened + call(1, b"/zoofleet.v1.Models/ListModels", _text(b"grpc-timeout", b"-99999999999S")),
    ]
    return rng.choice(kinds)()


async def connect(address: str, data: bytes, seconds: float) -> None:
    """Send something over a connection of its own, read what comes for a while, and leave without a word."""
    host, _, port = address.rpartition(":")
    with suppress(OSError):  # the server may hang up on us at any moment
        reader, writer = await asyncio.open_connection(host, int(port))
        try:
            writer.write(data)
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    while await reader.read(65536):
                        pass
        finally:
            writer.transport.abort()
