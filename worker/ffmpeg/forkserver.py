"""A process that forks others within milliseconds, since all that they need is loaded there.

The worker itself cannot fork: it has threads, and gigabytes of models. Python's own forkserver would run the worker's
main module again, torch included, and leave its processes alone when the worker is killed.
"""

from __future__ import annotations

import atexit
import json
import os
import pickle
import select
import signal
import socket
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NoReturn, TypeAlias

from zoofleet import _launcher

__all__ = ["Work", "fork", "serve", "start"]

Work: TypeAlias = Callable[[socket.socket, list[int]], object]
"""What a forked process does with its end of the connection and its files. It can be pickled."""

_REQUEST_BYTES: Final = 64 * 1024
_SERVER_BYTES: Final = 2 * 1024**3
_MAX_FILES: Final = 4
_NICENESS: Final = 10
"""Of processes that work for bulk traffic."""

_lock: Final = threading.Lock()
_server: socket.socket | None = None


def start() -> None:
    """Start the server unless it runs. It takes half a second to be ready, for which nobody waits here."""
    with _lock:
        _connected()


def fork(work: Work, connection: socket.socket, files: Sequence[int], max_bytes: int, *, bulk: bool) -> None:
    """Have work done in a process of its own.

    The process is killed where the other end of the connection is shut down, or the caller's process ends. When it has
    ended in any way, the last message on the connection is `{"exit": ...}` with its status, as `os.waitpid` gives it.

    Args:
        work: what to do.
        connection: the process's end of a connection that keeps the bounds of messages.
        files: descriptors of files that the process gets.
        max_bytes: memory that it may take beyond what the server has.
        bulk: whether it leaves the CPU to others.
    """
    global _server
    request = pickle.dumps((work, max_bytes, bulk))
    with _lock:
        for _ in range(2):
            try:
                socket.send_fds(_connected(), [request], [connection.fileno(), *files])
            except (BrokenPipeError, ConnectionResetError):  # somebody has killed it
                _server = None
            else:
                return
    raise ChildProcessError("the decoder fork server exited during startup")


def _connected() -> socket.socket:
    global _server
    if _server is None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            process = subprocess.Popen(
                _launcher.command(__name__, str(theirs.fileno()), memory=_SERVER_BYTES),
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                # A process with threads should not fork.
                env=_launcher.environment("CUDA_", "NVIDIA_", "SSL_CERT_", OPENBLAS_NUM_THREADS="1"),
            )
        # It ends with this process. Should it end before, its exit status is taken here.
        threading.Thread(target=process.wait, name="forkserver", daemon=True).start()
        _server = ours
        atexit.register(ours.close)
    return _server


def serve(descriptor: int) -> None:
    """Fork processes until whoever asks for them has gone, then kill those that are left."""
    import av.subtitles.stream  # noqa: F401 - PyAV would load it with the first video of each process

    from zoofleet.worker.ffmpeg import cut, decode_live, read_file  # noqa: F401 - they load what the processes need

    for signal_number in (signal.SIGINT, signal.SIGTERM):  # a terminal sends them to all: the worker ends in good order
        signal.signal(signal_number, signal.SIG_IGN)
    _Server(socket.socket(fileno=descriptor)).run()


class _Server:
    """The processes that run, each with the server's copy of its end of the connection."""

    def __init__(self, requests: socket.socket) -> None:
        self._requests = requests
        self._running: dict[int, socket.socket] = {}
        self._ended, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        self._poll = select.poll()
        self._poll.register(requests, select.POLLIN)
        self._poll.register(self._ended, select.POLLIN)

    def run(self) -> None:
        """Serve until the caller is gone."""
        while True:
            ready = {descriptor for descriptor, _ in self._poll.poll()}
            # In this order, since each step may free descriptors, and the next one take them for something new.
            self._kill(ready)
            if self._ended in ready:
                os.read(self._ended, 4096)
                self._reap()
            if self._requests.fileno() in ready and not self._fork():
                for pid in self._running:
                    os.kill(pid, signal.SIGKILL)
                return

    def _fork(self) -> bool:
        """Serve a request. Return whether there was one."""
        request, files, _, _ = socket.recv_fds(self._requests, _REQUEST_BYTES, _MAX_FILES)
        if not request:
            return False
        connection = socket.socket(fileno=files[0])
        pid = os.fork()
        if pid == 0:
            self._work(request, connection, files[1:])
        for file in files[1:]:
            os.close(file)
        self._running[pid] = connection
        self._poll.register(connection, select.POLLRDHUP)
        return True

    def _work(self, request: bytes, connection: socket.socket, files: list[int]) -> NoReturn:
        """Be the new process."""
        code = 1
        try:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            for other in (self._requests, *self._running.values()):
                other.close()
            work, max_bytes, bulk = pickle.loads(request)  # noqa: S301 - the worker has written it
            if bulk:
                os.nice(_NICENESS)
            # Of what is its own: files and libraries do not count, nor what the kernel shares.
            _launcher.limit_memory(_launcher.data_bytes() + max_bytes, is_final=True)
            work(connection, files)
            code = 0
        except (BrokenPipeError, ConnectionResetError):
            pass  # nobody wants it any more
        except BaseException:  # noqa: BLE001 - a forked process must not go on in its parent's code
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(code)

    def _kill(self, hung_up: set[int]) -> None:
        """Kill the processes that nobody wants any more."""
        for pid, connection in self._running.items():
            if connection.fileno() in hung_up:
                self._poll.unregister(connection)
                os.kill(pid, signal.SIGKILL)

    def _reap(self) -> None:
        """Say of each process that has ended how it did."""
        while self._running:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return
            with self._running.pop(pid) as connection:
                with suppress(KeyError):  # it was killed
                    self._poll.unregister(connection)
                with suppress(OSError):  # nobody listens
                    connection.send(json.dumps({"exit": status}).encode(), socket.MSG_DONTWAIT)


if __name__ == "__main__":
    serve(int(sys.argv[1]))
