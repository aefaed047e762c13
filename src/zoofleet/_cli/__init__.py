"""The command line. Commands import what they need when they run, so that help appears at once."""

from __future__ import annotations

import copy
import io
import os
import sys
from typing import Annotated

import typer

from zoofleet._cli import (
    bench,
    dead_letters,
    doctor,
    evaluate,
    jobs,
    models,
    serve,
    streams,
    submit,
    top,
    video,
    workers,
)
from zoofleet._cli.console import fail
from zoofleet._cli.help import Root
from zoofleet._media.image.quiet import quiet_pillow
from zoofleet._wire.proxies import bypass_for_loopback
from zoofleet._wire.tracing import start_tracing
from zoofleet.errors import ZoofleetError

__all__ = ["app"]


_commands = typer.Typer(
    cls=Root,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    help="Run vision models on images and videos, on a cluster of workers: classification, detection, segmentation and "
    "optical flow.",
)


def _print_version(given: bool) -> None:
    if given:
        import zoofleet

        typer.echo(f"zoofleet {zoofleet.__version__}")
        raise typer.Exit


@_commands.callback()
def main(
    context: typer.Context,
    _version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
    tls_ca: Annotated[
        str | None,
        typer.Option(
            envvar="ZOOFLEET_TLS_CA",
            metavar="FILE",
            help="Use TLS, and verify the server with this CA certificate file, or [bold]public[/] for public CAs.",
        ),
    ] = None,
    tls_certificate: Annotated[
        str | None,
        typer.Option(
            envvar="ZOOFLEET_TLS_CERTIFICATE",
            metavar="FILE",
            help="Client certificate, for mutual TLS.",
        ),
    ] = None,
    tls_key: Annotated[
        str | None,
        typer.Option(
            envvar="ZOOFLEET_TLS_KEY",
            metavar="FILE",
            help="Private key of the client certificate.",
        ),
    ] = None,
    tls_server_name: Annotated[
        str | None,
        typer.Option(
            envvar="ZOOFLEET_TLS_SERVER_NAME",
            metavar="HOST",
            help="Name to verify in the server's certificate, if it differs from the address.",
        ),
    ] = None,
    token_file: Annotated[
        str | None,
        typer.Option(
            envvar="ZOOFLEET_TOKEN_FILE",
            metavar="FILE",
            help="File with the access token. Alternatively, set ZOOFLEET_TOKEN to the token itself.",
        ),
    ] = None,
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure",
            envvar="ZOOFLEET_INSECURE",
            help="Allow sending the token over an unencrypted connection.",
        ),
    ] = False,
) -> None:
    """Apply the global options."""
    given = {
        "tls_ca": tls_ca,
        "tls_certificate": tls_certificate,
        "tls_key": tls_key,
        "tls_server_name": tls_server_name,
        "token_file": token_file,
        "insecure": "1" if insecure else None,
    }
    # Clients take what they are not told from there, and so do `zoofleet scheduler` and `worker`.
    os.environ.update({f"ZOOFLEET_{name.upper()}": value for name, value in given.items() if value is not None})
    # gRPC writes log lines of its own into progress bars. What matters in them reaches us as errors.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    bypass_for_loopback()
    quiet_pillow()
    program = context.invoked_subcommand
    start_tracing(f"zoofleet-{program}" if program in ("scheduler", "worker") else "zoofleet")


_START, _MANAGE, _MEASURE, _RUN = "Run models", "Manage", "Measure and diagnose", "Deploy"

_commands.command(rich_help_panel=_START)(serve.up)
_commands.command(rich_help_panel=_START)(submit.submit)
_commands.command(rich_help_panel=_START)(video.video)
_commands.add_typer(streams.app, name="cameras", rich_help_panel=_START)
_commands.add_typer(streams.app, name="streams", hidden=True)
_commands.add_typer(jobs.app, name="jobs", rich_help_panel=_MANAGE)
_commands.add_typer(models.app, name="models", rich_help_panel=_MANAGE)
_commands.add_typer(workers.app, name="workers", rich_help_panel=_MANAGE)
_commands.add_typer(dead_letters.app, name="dead-letters", rich_help_panel=_MANAGE)
_commands.command(rich_help_panel=_MANAGE)(top.top)
_commands.command(rich_help_panel=_MEASURE)(evaluate.evaluate)
_commands.command(rich_help_panel=_MEASURE)(evaluate.compare)
_commands.command(rich_help_panel=_MEASURE)(bench.bench)
_commands.command(rich_help_panel=_MEASURE)(doctor.doctor)
_commands.command(rich_help_panel=_RUN)(serve.scheduler)
_commands.command(rich_help_panel=_RUN)(serve.worker)


def _needed(first_argument: list[str]) -> typer.Typer:
    """Return the commands to build. Building all of them would add 0.2 s to every job."""
    if first_argument != ["submit"]:
        return _commands
    commands = copy.copy(_commands)
    commands.registered_commands = [each for each in commands.registered_commands if each.callback is submit.submit]
    commands.registered_groups = []
    return commands


def app() -> None:
    """Run the command line.

    Exit codes: 0 for success, 1 for an error, which is printed in one line, 2 for wrong usage, 130 for Ctrl-C.
    """
    arguments = None
    if sys.platform == "win32":
        # Typer would expand patterns in all arguments, also in `--manifest *.tar`. Commands expand their own.
        arguments = [os.path.expanduser(each) for each in sys.argv[1:]]  # noqa: PTH111
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):  # pipes and files would get the code page, such as cp1252
                stream.reconfigure(encoding="utf-8", errors=stream.errors)
    try:
        _needed(sys.argv[1:2])(arguments)
    except (ZoofleetError, OSError) as error:
        fail(str(error))
        sys.exit(1)
