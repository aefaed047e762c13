"""Waits for libcurl's sockets.

Each request registers its socket and removes it. `selectors` would take several Python calls for that, and epoll a
system call.
"""

from __future__ import annotations

import select
import sys
import time
from typing import Final

import pycurl

if sys.platform == "win32":

    class Sockets:
        """The sockets that libcurl has asked to watch."""

        def __init__(self) -> None:
            self._wanted: dict[int, int] = {}

        def watch(self, what: int, descriptor: int, *_: object) -> None:
            """Wait for other events of a socket, or for none, as libcurl's socket callback."""
            self._wanted[descriptor] = what
            if what == pycurl.POLL_REMOVE:
                del self._wanted[descriptor]

        def wait(self, seconds: float) -> list[tuple[int, int]]:
            """Return the sockets that are ready within some seconds, each with libcurl's mask of its events."""
            readers = [each for each, what in self._wanted.items() if what & pycurl.POLL_IN]
            writers = [each for each, what in self._wanted.items() if what & pycurl.POLL_OUT]
            if not (readers or writers):
                time.sleep(max(seconds, 0))
                return []
            readable, writable, failed = select.select(readers, writers, writers, max(seconds, 0))
            masks = dict.fromkeys(readable, pycurl.CSELECT_IN)
            for descriptor in (*writable, *failed):
                masks[descriptor] = masks.get(descriptor, 0) | pycurl.CSELECT_OUT
            return list(masks.items())

else:
    _EVENTS: Final = {
        pycurl.POLL_IN: select.POLLIN,
        pycurl.POLL_OUT: select.POLLOUT,
        pycurl.POLL_INOUT: select.POLLIN | select.POLLOUT,
    }
    _MASKS: Final = {select.POLLIN: pycurl.CSELECT_IN, select.POLLOUT: pycurl.CSELECT_OUT}

    class Sockets:
        """The sockets that libcurl has asked to watch."""

        def __init__(self) -> None:
            self._poll = select.poll()

        def watch(self, what: int, descriptor: int, *_: object) -> None:
            """Wait for other events of a socket, or for none, as libcurl's socket callback."""
            self._poll.register(descriptor, events := _EVENTS.get(what, 0))  # which also modifies
            if not events:
                self._poll.unregister(descriptor)

        def wait(self, seconds: float) -> list[tuple[int, int]]:
            """Return the sockets that are ready within some seconds, each with libcurl's mask of its events."""
            either = pycurl.CSELECT_IN | pycurl.CSELECT_OUT  # after an error too, which libcurl then meets itself
            return [(each, _MASKS.get(events, either)) for each, events in self._poll.poll(max(seconds, 0) * 1000)]
