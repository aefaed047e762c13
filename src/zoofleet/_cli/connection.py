"""The connection of a command to the scheduler."""

from __future__ import annotations

import hashlib
import os
import re
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import typer

from zoofleet._terminal.console import stderr
from zoofleet.errors import FailedPreconditionError, UnavailableError, ZoofleetError

if TYPE_CHECKING:
    from zoofleet import Client
    from zoofleet._local.temporary import TemporaryCluster

_ADDRESS: Final = "zoofleet.address"
_TEMPORARY: Final = "zoofleet.temporary"
_STARTED: Final = "zoofleet.started"
_OF_A_CLUSTER: Final = ("ZOOFLEET_TLS_CA", "ZOOFLEET_TOKEN", "ZOOFLEET_TOKEN_FILE")
"""Variables that show that the user means an existing cluster, even at the default address."""

_EARLY_RETRY: Final = 5.0
"""Seconds for which calls to a starting cluster are retried. Its scheduler stops if a worker cannot start."""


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


def reach(context: typer.Context, *, for_listing: bool = False) -> str:
    """Return the address of a command's cluster. If none is configured or running, start one until the command ends.

    Args:
        context: the command's context, with the parameter `address`.
        for_listing: start a cluster only if it would have added models.

    Raises:
        UnavailableError: the command needs a cluster, there is none, and none can be started.
    """
    return _reach(context, for_listing=for_listing, workers=True)


def _reach(context: typer.Context, *, for_listing: bool, workers: bool) -> str:
    if _ADDRESS not in context.meta:
        context.meta[_ADDRESS] = _find_or_start(context, for_listing=for_listing)
    return _temporary(context).wait_ready(workers=workers) if is_temporary(context) else str(context.meta[_ADDRESS])


def start_early(context: typer.Context) -> None:
    """Start the cluster that `reach` would start, so that it loads while the command prepares its work."""
    if _flag_for_lasting_cluster(context) or _has_cluster(context):
        return
    from zoofleet._local.temporary import check_installed

    with suppress(FailedPreconditionError):  # `reach` reports it, after any usage error
        check_installed()
        from zoofleet._local.data_dir import default_data_dir, running_address

        if not running_address(default_data_dir()):
            _temporary(context)


@contextmanager
def connect_early(context: typer.Context) -> Iterator[Client]:
    """Connect to the cluster of `reach`, without waiting for the workers of a temporary one."""
    from zoofleet import Client

    address = _reach(context, for_listing=False, workers=False)
    try:
        with Client(address, retry_timeout=_EARLY_RETRY) if is_temporary(context) else connect(address) as client:
            yield client
    except ZoofleetError:
        reach(context)  # if a worker did not start, that is the cause
        raise


def use_existing(context: typer.Context) -> None:
    """Keep `reach` from choosing another cluster than the one at the command's address."""
    context.meta[_ADDRESS] = context.params["address"]


def is_temporary(context: typer.Context) -> bool:
    """Return whether `reach` has started a cluster that ends with the command."""
    return _TEMPORARY in context.meta


def temporary_of(context: typer.Context) -> TemporaryCluster | None:
    """Return the cluster that `reach` has started, if any."""
    return _temporary(context) if is_temporary(context) else None


def _has_cluster(context: typer.Context) -> bool:
    """Return whether a cluster is configured, or listens at the default address."""
    source = context.get_parameter_source("address")
    is_configured = source is None or source.name != "DEFAULT" or any(map(os.environ.get, _OF_A_CLUSTER))
    return is_configured or _listens(context.params["address"])


def _flag_for_lasting_cluster(context: typer.Context) -> str:
    return next((name for name in ("detach", "pool") if context.params.get(name)), "")


def _temporary(context: typer.Context) -> TemporaryCluster:
    """Return the command's own cluster, which the first call starts."""
    from zoofleet._local.temporary import TemporaryCluster

    if _STARTED not in context.meta:
        command = ascii((Path.cwd(), context.info_name, sorted(context.params.items())))
        key = hashlib.sha256(command.encode()).hexdigest()
        context.meta[_STARTED] = context.with_resource(closing(TemporaryCluster(key)))
    cluster: TemporaryCluster = context.meta[_STARTED]
    return cluster


def _find_or_start(context: typer.Context, *, for_listing: bool) -> str:
    address: str = context.params["address"]
    if _has_cluster(context):
        return address
    from zoofleet._local.temporary import check_installed

    try:
        check_installed()
    except FailedPreconditionError as error:
        if for_listing or _appears(address):
            return address
        raise UnavailableError(f"no Zoofleet server answers at {address}, and {error}") from None
    from zoofleet._local.data_dir import default_data_dir, has_models, running_address

    data_dir = default_data_dir()
    if running := running_address(data_dir):
        stderr().print(f"[dim]Using the cluster of 'zoofleet up' at {running}.[/]", soft_wrap=True)
        return running
    if for_listing and not has_models(data_dir):
        return address
    if flag := _flag_for_lasting_cluster(context):
        if _appears(address):
            return address
        raise UnavailableError(f"--{flag} needs a running cluster; start one with 'zoofleet up', or set --address")
    stderr().print("[dim]Starting a local cluster for this command; 'zoofleet up' keeps one.[/]", soft_wrap=True)
    context.meta[_TEMPORARY] = True
    return _temporary(context).wait_ready(workers=False)


def _appears(address: str) -> bool:
    """Wait for a server that a script has just started."""
    with suppress(UnavailableError), connect(address):
        return True
    return False


def _listens(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with suppress(OSError), socket.create_connection((host, int(port)), timeout=1):
        return True
    return False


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
