"""The connection of a command to the scheduler."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from zoofleet.errors import UnavailableError

if TYPE_CHECKING:
    from zoofleet import Client


@contextmanager
def connect(address: str, timeout: float = 5.0, pool: str = "") -> Iterator[Client]:
    """Connect to a server, and close the connection at the end.

    Args:
        address: the server as `host:port`.
        timeout: seconds to wait for the server to answer at most.
        pool: the worker pool for jobs and direct calls. Empty for any worker.

    Raises:
        UnavailableError: the server did not answer in that time.
    """
    from zoofleet import Client

    with Client(address, pool=pool) as client:
        try:
            client.wait_ready(timeout=timeout)
        except UnavailableError as error:
            raise unreachable(error) from None
        yield client


def unreachable(error: UnavailableError) -> UnavailableError:
    """Return the error of a server that does not answer, with what the user may do."""
    if re.search("Hostname Verification|not in peer certificate", str(error), re.IGNORECASE):
        return type(error)(
            f"{error}; the server's certificate does not list this host name: set --address to a name that it lists, "
            "or pass that name with 'zoofleet --tls-server-name NAME' (ZOOFLEET_TLS_SERVER_NAME)"
        )
    return type(error)(
        f"{error}; start one with 'zoofleet up', set --address, or, if the server uses TLS, run 'zoofleet --tls-ca "
        "FILE'"
    )
