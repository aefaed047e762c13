"""The connection to Redis: commands, scripts, events, the meaning of failures, and the length of outages."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeAlias

from redis.exceptions import (
    MovedError,
    NoScriptError,
    RedisClusterException,
    RedisError,
    ResponseError,
    TryAgainError,
)

from zoofleet.errors import UnavailableError, ZoofleetError
from zoofleet.scheduler.store import keys, scripts
from zoofleet.scheduler.store.client import MAX_CONNECTIONS, connect, disconnect
from zoofleet.scheduler.store.errors import code_of, explain
from zoofleet.scheduler.store.url import Setup, parse_redis_url

_log: Final = logging.getLogger(__name__)
_RECONNECT: Final = 0.2
"""Seconds between attempts to subscribe again."""

Listener: TypeAlias = Callable[[str], None]


_SAID: Final = 5.0
"""Seconds for which a lack of replicas is said to keep jobs waiting, unless it is met again."""

_REDIRECTS: Final = 5
"""Most times that a step follows its slot to another node of a cluster."""

_REPLICATED: Final = frozenset(
    {"publish", "commit", "read", "cancel", "delete", "pause", "resume", "update", "drop_letters"}
)
"""Scripts that are answered only once enough replicas have what they wrote, or what they read."""

_ERRORS: Final = (RedisError, RedisClusterException, OSError, IndexError, AttributeError)
"""What redis-py raises where Redis refuses something or cannot be reached.

IndexError stands for a cluster without any slots, AttributeError for a connection that was closed while in use, which
redis-py does to all of them when a cluster is down.
"""


class Store:
    """A Redis whose commands either answer or raise one of our errors.

    No command is tried again in here: one whose answer was lost may have run, and only the caller knows whether it may
    run twice.

    Every command raises UnavailableError where Redis does not answer or cannot serve us now, ResourceExhaustedError
    where Redis is out of memory, and InternalError where Redis refuses the command by a fault of ours.

    Args:
        url: the URL, in a form that `parse_redis_url` takes.
        timeout: the seconds that a command may take.
        pulse: the seconds between calls of `check`.
        longest_grace: the most seconds for which `is_settled` is false after an outage.
        replicas: the number of replicas that must have what was acknowledged; 0 asks none.
        replicas_timeout: the seconds that these may take; half of `timeout` at most.
        password: the password, where the URL has none.
        password_file: the file with the password, where the URL has none.

    Raises:
        InvalidArgumentError: the URL is malformed.
    """

    def __init__(
        self,
        url: str,
        timeout: float,
        *,
        pulse: float = 1.0,
        longest_grace: float = 10.0,
        replicas: int = 0,
        replicas_timeout: float = 1.0,
        password: str | None = None,
        password_file: str | None = None,
    ) -> None:
        parsed = parse_redis_url(url)
        self._in_cluster = parsed.setup is Setup.CLUSTER
        self._connect: Callable[[], Any] = lambda: connect(parsed, timeout, password, password_file)
        self._client = self._connect()
        self._timeout = timeout
        self._room = asyncio.Semaphore(MAX_CONNECTIONS - 1)  # the last connection is for events
        # What waits for replicas leaves half of the connections to renewals and heartbeats.
        self._patient = asyncio.Semaphore(MAX_CONNECTIONS // 2)
        self._replicas = replicas
        self._replicas_ms = round(min(replicas_timeout, timeout / 2) * 1000)
        self._listeners: dict[str, list[Listener]] = {}
        self._longest_pause = max(2 * pulse, 1.0)
        self._longest_grace = longest_grace
        self._last_answer = math.inf
        self._grace_until = -math.inf
        self._clock_offset: float | None = None
        self._process = b""
        self._last_job = 0
        self._trouble: ZoofleetError | None = None
        self._few_replicas: ZoofleetError | None = None
        self._few_replicas_at = -math.inf

    @property
    def is_settled(self) -> bool:
        """Whether the silence of workers and replicas may count against them.

        It may not after an outage, for as long as the outage lasted, since nobody could be heard. An outage is a time
        in which Redis took no writes or gave no answer, or in which this process was paused and did not ask.
        """
        return time.monotonic() >= self._grace_until

    @property
    def trouble(self) -> ZoofleetError | None:
        """What keeps Redis from taking writes, or these from counting, and so all jobs from going on; None: nothing."""
        lately = time.monotonic() - self._few_replicas_at < _SAID
        return self._trouble or (self._few_replicas if lately else None)

    @property
    def asks_replicas(self) -> bool:
        """Whether replicas must have what was acknowledged."""
        return self._replicas > 0

    @property
    def process(self) -> bytes:
        """The id of the Redis process that answered the last `check`; empty before."""
        return self._process

    async def check(self) -> None:
        """Ask Redis for its time and whether it takes writes, so that an outage is noticed.

        Call it before silence is judged. The clock of Redis against ours also shows that both were paused at once, as
        on a suspended machine. A full memory is no outage, since what is there can be read and deleted.
        """
        try:
            seconds, microseconds, process, is_full, last_job = await self.run("pulse")
        except ZoofleetError as error:
            self._trouble = error
            raise
        self._trouble = explain(ResponseError("OOM command not allowed")) if is_full else None
        self._note_answer()
        offset = seconds + microseconds / 1e6 - time.monotonic()
        if self._process and process != self._process:
            _log.warning("another Redis process answers, after a failover or a restart")
            if last_job < self._last_job:
                _log.error(
                    "it has lost data: %d jobs or more that were acknowledged, and results; see --min-replicas",
                    self._last_job - last_job,
                )
        elif self._clock_offset is not None and offset - self._clock_offset > self._longest_pause:
            self._begin_grace(offset - self._clock_offset)
        self._clock_offset, self._process, self._last_job = offset, process, last_job

    async def weaknesses(self) -> list[str]:
        """Return which of its settings let this Redis lose jobs that were acknowledged, each with what to do."""
        fields = await self.run("durability")
        found = dict(zip(fields[::2], fields[1::2], strict=True))
        weaknesses = []
        if not found:
            weaknesses.append("this Redis does not tell how it is set up; see to it that it cannot lose jobs")
        if found.get(b"aof_enabled") == b"0":
            weaknesses.append(
                "this Redis has no append-only file: what was acknowledged since its last snapshot is lost when it "
                "dies; set 'appendonly yes'"
            )
        policy = found.get(b"maxmemory_policy", b"noeviction").decode()
        if policy != "noeviction":
            weaknesses.append(
                f"this Redis evicts keys when its memory is full (maxmemory-policy {policy}), and with them parts of "
                "jobs; set 'maxmemory-policy noeviction'"
            )
        replicas = int(found.get(b"connected_slaves", 0))
        if replicas < self._replicas:
            weaknesses.append(f"this Redis has {replicas} replicas, fewer than --min-replicas: no job is taken")
        elif replicas and not self._replicas:
            weaknesses.append(
                "this Redis has replicas: a failover loses what was acknowledged and has not reached them; set "
                "--min-replicas"
            )
        return weaknesses

    async def try_events(self) -> None:
        """Subscribe to the events for a moment, to see whether Redis lets us."""
        async with _Reaching(self):
            if self._in_cluster:
                await self._client.initialize()
            async with self._client.pubsub() as pubsub:
                await pubsub.subscribe(keys.EVENTS)
                await pubsub.get_message(timeout=self._timeout)

    async def call(self, *command: Any) -> Any:
        """Run one command, and return its reply."""
        async with _Reaching(self):
            return await self._client.execute_command(*command)

    async def call_many(self, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
        """Run commands in one round trip, and return their replies."""
        async with _Reaching(self), self._client.pipeline(transaction=False) as pipeline:
            for command in commands:
                pipeline.execute_command(*command)
            replies: list[Any] = await pipeline.execute()
            return replies

    async def run(self, name: str, *arguments: Any) -> Any:
        """Run the Lua script of this name as one atomic step, and return its reply.

        Raises:
            UnavailableError: too few replicas have it in time, among other reasons. The step was taken; where the
                caller takes it again, replicas are waited for again.
        """
        return await self.run_with_keys(name, (), *arguments)

    async def run_with_keys(self, name: str, more_keys: Sequence[str], *arguments: Any) -> Any:
        """Do the same with a script that takes keys of its own, from `KEYS[3]` on."""
        # The second key never exists. While a cluster moves our slot, each script is refused for it before it begins:
        # keys stand on two nodes then, and with the first key alone a script would run where half of them are missing.
        fields = (2 + len(more_keys), keys.ROOT, keys.NONE, *more_keys, *arguments)
        if self._replicas and name in _REPLICATED:
            async with self._patient:
                return await self._run(self._evaluate_replicated, name, fields)
        return await self._run(self._client.execute_command, name, fields)

    async def _run(self, evaluate: Callable[..., Awaitable[Any]], name: str, fields: tuple[Any, ...]) -> Any:
        source, digest = scripts.linked(name)
        async with _Reaching(self):
            try:
                return await evaluate("EVALSHA", digest, *fields)
            except NoScriptError:  # a new or restarted server
                return await evaluate("EVAL", source, *fields)

    async def _evaluate_replicated(self, *command: Any) -> Any:
        """Run a script, and wait on the same connection until enough replicas have all up to it."""
        for _ in range(_REDIRECTS):
            target = {}
            if self._in_cluster:
                await self._client.initialize()
                target = {"target_nodes": self._client.get_node_from_key(keys.ROOT)}
            async with self._client.pipeline(transaction=False) as pipeline:
                pipeline.execute_command(*command, **target)
                # In Redis 8, WAIT counts from the last write of its connection, and what is read here may be newer.
                pipeline.execute_command("PUBLISH", keys.EVENTS, "", **target)
                pipeline.execute_command("WAIT", self._replicas, self._replicas_ms, **target)
                limits = {"allow_redirections": False} if self._in_cluster else {}
                reply, _, replicas = await pipeline.execute(raise_on_error=False, **limits)
            if self._in_cluster and isinstance(reply, MovedError):
                await self._client.execute_command("EXISTS", keys.ROOT)  # has the client learn where the slot is
                continue
            for answer in (reply, replicas):
                if isinstance(answer, Exception):
                    raise answer
            if replicas < self._replicas:
                few = f"{replicas} replicas of the queue's store have what was written, and {self._replicas} must"
                self._few_replicas, self._few_replicas_at = UnavailableError(few), time.monotonic()
                raise UnavailableError(f"{few}; send it again, with the same request_id where it has one")
            self._few_replicas = None
            return reply
        raise TryAgainError("the slot moves")

    @contextmanager
    def listening(self, topic: str, listener: Listener) -> Iterator[None]:
        """Have a listener called for each event of a topic, and after each gap in the events, until the block ends.

        Args:
            topic: the events `topic` and `topic {value}`.
            listener: called with the value, or with "" for an event without one and for a gap.
        """
        self._listeners.setdefault(topic, []).append(listener)
        try:
            yield
        finally:
            self._listeners[topic].remove(listener)
            if not self._listeners[topic]:
                del self._listeners[topic]

    async def listen(self) -> None:
        """Deliver events until cancelled, and connect again whenever the connection breaks or Redis is another one."""
        while True:
            process, pubsub, hearing = self._process, None, None
            try:
                if self._in_cluster:
                    await self._client.initialize()
                pubsub = self._client.pubsub()
                with _Cancellable():
                    await pubsub.subscribe(keys.EVENTS)
                self._deliver_gap()
                hearing = asyncio.create_task(self._hear(pubsub.connection))
                while process in (b"", self._process) and not hearing.done():
                    await asyncio.wait((hearing,), timeout=self._timeout)
                    process = process or self._process
                if hearing.done():
                    hearing.result()
            except _ERRORS as error:
                _log.warning("events interrupted: %s", code_of(error) or type(error).__name__)
                await asyncio.sleep(_RECONNECT)
            finally:
                if hearing is not None:
                    hearing.cancel()
                if pubsub is not None:
                    with suppress(*_ERRORS):
                        await pubsub.aclose()

    async def _hear(self, connection: Any) -> None:
        """Deliver the events that come over a connection, past what redis-py does for each beside reading it."""
        while True:
            kind, *_, data = await connection.read_response(
                timeout=math.inf, disconnect_on_error=False, push_request=True
            )
            if kind == b"message":
                self.deliver(data.decode())

    async def _take_place(self) -> None:
        """Wait until a connection is free."""
        if self._room.locked():
            try:
                async with asyncio.timeout(self._timeout):
                    await self._room.acquire()
            except TimeoutError:
                raise UnavailableError("all connections to the queue's store are busy") from None
        else:
            await self._room.acquire()

    async def _explain(self, error: Exception) -> ZoofleetError:
        """Return what a command's failure means."""
        if isinstance(error, RedisClusterException | IndexError):
            # The client may know none but addresses that are no longer used.
            old, self._client = self._client, self._connect()
            with suppress(*_ERRORS):
                await disconnect(old)
        found = explain(error)
        if isinstance(error, ResponseError) and not isinstance(found, UnavailableError):
            self._note_answer()
        return found

    def _note_answer(self) -> None:
        now = time.monotonic()
        silence, self._last_answer = now - self._last_answer, now
        if silence > self._longest_pause:
            self._begin_grace(silence)

    def _begin_grace(self, outage: float) -> None:
        grace = min(outage, self._longest_grace)
        _log.warning("no word of Redis for %.1f s; nobody is given up for the next %.1f s", outage, grace)
        self._grace_until = max(self._grace_until, time.monotonic() + grace)

    async def close(self) -> None:
        """Close all connections."""
        await disconnect(self._client)

    def deliver(self, event: str) -> None:
        """Call the listeners of an event that Redis has sent, or is about to send."""
        topic, _, value = event.partition(" ")
        for listener in [*self._listeners.get(topic, ()), *self._listeners.get(event, ())]:
            listener(value)

    def _deliver_gap(self) -> None:
        for listeners in list(self._listeners.values()):
            for listener in list(listeners):
                listener("")


class _Reaching:
    """A block that commands something of Redis: it has a connection's place, and raises none but our errors.

    A class, since contexts that are made of generators cost a command a third more.
    """

    __slots__ = ("_cancellable", "_store")

    def __init__(self, store: Store) -> None:
        self._store = store
        self._cancellable = _Cancellable()

    async def __aenter__(self) -> None:
        await self._store._take_place()
        self._cancellable.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        store = self._store
        try:
            self._cancellable.__exit__(kind, error, _)
            if isinstance(error, _ERRORS):
                raise await store._explain(error) from error
        finally:
            store._room.release()
        if error is None and store._trouble is None:
            store._note_answer()


class _Cancellable:
    """A block that raises CancelledError at its end where it has swallowed one.

    redis-py writes within `asyncio.wait_for`, which before Python 3.12 does that where both come at once. A task of
    ours would then go on for ever, and the process would not end.
    """

    __slots__ = ("_before", "_task")

    def __enter__(self) -> None:
        self._task = asyncio.current_task()
        self._before = self._task.cancelling() if self._task else 0

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        if error is None and self._task and self._task.cancelling() > self._before:
            raise asyncio.CancelledError
