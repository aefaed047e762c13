"""Cameras and other live sources at `rtsp:` and `rtsps:` URIs, on hosts that an operator allows.

FFmpeg speaks RTSP, but it asks name servers itself, goes wherever a source redirects it, and checks no certificate. So
it connects to this process, which passes the bytes on, to and from an address that it has found to be allowed.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import socket
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final
from urllib.parse import SplitResult

from zoofleet._storage.hosts import Hosts
from zoofleet._storage.schemes import LIVE_PORTS
from zoofleet._storage.uris import denied, shown, split
from zoofleet._wire.fingerprints import checked_fingerprint
from zoofleet.errors import InvalidMediaError, MediaPermissionError, PermissionDeniedError, UnavailableError

__all__ = ["LiveSources"]

_CONNECT_SECONDS: Final = 10.0
_IDLE_SECONDS: Final = 10.0
"""How long a source may be silent before it counts as lost."""

_CHUNK_BYTES: Final = 64 * 1024

_MAX_ANSWERS: Final = 64 * 1024
"""Most bytes that a source answers before it begins to play."""

_LEADS_AWAY: Final = re.compile(rb"^(location:|\$)", re.IGNORECASE | re.MULTILINE)
"""A redirect as FFmpeg reads it, or a packet before its time, behind which one could hide."""

_STATUS: Final = re.compile(rb"RTSP/1\.0 (\d{3})")
_ALGORITHM: Final = re.compile(
    rb'^www-authenticate: *digest(?:.*?algorithm *= *"?([\w-]{1,20}))?', re.IGNORECASE | re.MULTILINE
)


class LiveSources:
    """Connects to live sources.

    Args:
        prefixes: what URIs may begin with, `rtsp://` alone for all hosts; those of other schemes do not matter.
        networks: networks of private addresses in which sources may be, such as `10.0.0.0/8`.
    """

    def __init__(self, prefixes: Sequence[str], networks: Sequence[str]) -> None:
        self._hosts = Hosts(prefixes, networks, LIVE_PORTS)

    def check(self, uri: str) -> None:
        """Raise PermissionDeniedError where no prefix allows the URI. It asks no name server."""
        if not self._hosts.allow(split(uri)):
            raise denied(uri)

    @asynccontextmanager
    async def relay(self, uri: str, fingerprint: str = "") -> AsyncIterator[str]:
        """Connect to a source, and give the block the URL on this machine at which FFmpeg finds it, once.

        The connection ends with the block, or where the source is silent for too long.

        Args:
            uri: the source.
            fingerprint: the SHA-256 of the only certificate that an `rtsps` source may have. Empty to verify it by the
                system's authorities.

        Raises:
            InvalidMediaError: the certificate is not trusted, or the source requires what FFmpeg does not support.
        """
        self.check(uri)
        parts = split(uri)
        async with asyncio.timeout(_CONNECT_SECONDS):
            source = await self._connect(parts, checked_fingerprint(fingerprint, uri))
        relay = _Relay(uri, *source)
        try:
            login, at, _ = parts.netloc.rpartition("@")
            yield parts._replace(scheme="rtsp", netloc=f"{login}{at}127.0.0.1:{relay.listen()}").geturl()
            relay.check()
        finally:
            await relay.close()

    async def _connect(self, parts: SplitResult, fingerprint: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if parts.scheme != "rtsps":
            return await self._open(parts, None)
        problem = f"does not have the fingerprint {fingerprint}"
        if not fingerprint:
            try:
                return await self._open(parts, await asyncio.to_thread(ssl.create_default_context))
            except ssl.SSLCertVerificationError as error:
                problem = f"is not trusted ({error.verify_message})"
        # Nothing is sent on this connection unless the certificate is the pinned one.
        unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
        reader, writer = await self._open(parts, unverified)
        found = hashlib.sha256(writer.get_extra_info("ssl_object").getpeercert(binary_form=True)).hexdigest()
        if found == fingerprint:
            return reader, writer
        writer.transport.abort()
        raise InvalidMediaError(
            f"the source's certificate {problem}; if it is the camera's own, add the camera with --tls-fingerprint "
            f"{found}"
        )

    async def _open(
        self, parts: SplitResult, tls: ssl.SSLContext | None
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        failure: OSError | None = None
        port = self._hosts.port(parts)
        for address in await asyncio.to_thread(self._hosts.addresses, parts.hostname or "", port):
            try:
                return await asyncio.open_connection(
                    address, port, limit=_CHUNK_BYTES, ssl=tls, server_hostname=parts.hostname if tls else None
                )
            except OSError as error:
                failure = error
        assert failure is not None  # noqa: S101 - a host has at least one address
        raise failure


class _Relay:
    """Passes bytes between FFmpeg and a source."""

    def __init__(self, uri: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._listener: socket.socket | None = None
        self._uri = uri
        self._reader = reader
        self._writer = writer
        self._answers: bytes | None = b""
        """What the source has answered so far; None once it plays."""
        self._error: Exception | None = None
        self._serving: asyncio.Task[None] | None = None
        self._player: socket.socket | None = None
        """The connection from FFmpeg, until `_serve` takes it over."""

    def check(self) -> None:
        """Raise what has ended the connection, if it was not FFmpeg or if FFmpeg's error would not name the remedy."""
        if self._error is not None:
            raise self._error
        *_, status, answer = [b"", *_STATUS.split(self._answers or b"")]
        if status == b"461":
            raise InvalidMediaError(
                "the source does not send video over TCP (RTSP status 461), and UDP is not supported; enable RTP over "
                "RTSP (TCP) in the camera, or put a relay such as MediaMTX in front of it"
            )
        algorithm = [b"", *_ALGORITHM.findall(answer)][-1].decode()  # FFmpeg answers the last challenge
        if status == b"401" and algorithm and not algorithm.upper().startswith("MD5"):
            raise InvalidMediaError(
                f"the source refused the request: RTSP status 401, and its Digest algorithm {algorithm} is not "
                "supported; set the camera to MD5"
            )

    def listen(self) -> int:
        """Accept one connection, FFmpeg's, at the returned port of 127.0.0.1."""
        # An asyncio.Server would leak a connection that arrives just as it is closed.
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setblocking(False)
        asyncio.get_running_loop().add_reader(self._listener, self._accept, self._listener)
        return int(self._listener.getsockname()[1])

    def _accept(self, listener: socket.socket) -> None:
        try:
            self._player, _ = listener.accept()
            self._player.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # or small packets would wait
        except OSError as error:
            self._error = error
        else:
            self._serving = asyncio.create_task(self._serve())
        self._stop_listening()

    def _stop_listening(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None

    async def _serve(self) -> None:
        player, self._player = self._player, None
        reader, writer = await asyncio.open_connection(sock=player)
        asking = asyncio.create_task(self._ask(reader))
        try:
            while data := await self._receive():
                writer.write(data)
                await writer.drain()
        except (OSError, PermissionDeniedError, UnavailableError) as error:
            self._error = error
        finally:
            asking.cancel()
            writer.close()
            self._writer.close()

    async def close(self) -> None:
        """End both connections, and take none that FFmpeg has only begun."""
        self._stop_listening()
        self._writer.close()
        if self._player is not None:  # a task that is cancelled before its first step closes nothing
            self._player.close()
        if self._serving is not None:
            self._serving.cancel()
            await asyncio.gather(self._serving, return_exceptions=True)

    async def _ask(self, reader: asyncio.StreamReader) -> None:
        with suppress(OSError):
            while data := await reader.read(_CHUNK_BYTES):
                if data.startswith(b"PLAY "):
                    self._answers = None  # from here on FFmpeg follows no redirect
                self._writer.write(data)
                await self._writer.drain()

    async def _receive(self) -> bytes:
        """Return the next bytes of the source, none at its end."""
        data = None
        # If this process was frozen, the first timeout expires although data is waiting.
        for seconds in (0.9 * _IDLE_SECONDS, 0.1 * _IDLE_SECONDS):
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    data = await self._reader.read(_CHUNK_BYTES)
                break
        if data is None:
            raise UnavailableError(f"{shown(self._uri)} sent nothing for {_IDLE_SECONDS:g} s")
        if self._answers is not None:
            self._answers += data.replace(b"\r", b"")  # which FFmpeg leaves out wherever it stands
            if _LEADS_AWAY.search(self._answers) or len(self._answers) > _MAX_ANSWERS:
                raise MediaPermissionError(
                    f"{shown(self._uri)} redirects to another address; camera redirects are not followed, so use that "
                    "address"
                )
        return data
