"""Where `zoofleet submit` puts its results, and whether the command or the scheduler writes them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import typer

from zoofleet import Client, Output, OutputFormat, Task
from zoofleet._cli.options import Format, warn_unused
from zoofleet._cli.results import copies
from zoofleet._outputs.delta.log_copy import LOG
from zoofleet._portable import path_of
from zoofleet._terminal.console import warn
from zoofleet._wire.credentials import is_loopback
from zoofleet._wire.locations import is_uri, to_uri
from zoofleet.errors import FailedPreconditionError

_FILE_SUFFIXES: Final = {".parquet": "parquet", ".jsonl": "jsonl", ".json": "coco", ".csv": "csv", ".delta": "delta"}
_REMOTE_TABLE: Final = (
    "the scheduler writes Delta tables, and it runs on another machine; pass a bucket as --out, such as "
    "s3://bucket/table, or a folder of that machine as --output-uri"
)


@dataclass(frozen=True, slots=True)
class Destination:
    """The choice that `--out`, `--output-uri`, `--output-format` and `--detach` make together.

    The scheduler writes to `--output-uri`, to a URI in `--out`, and any Delta table. The command writes other folders:
    `results.jsonl`, and a copy in the format that was asked for.

    Attributes:
        folder: the folder of `--out` on this machine, or its default.
        output: what the scheduler writes. None if the results stay with the job, or the command writes them.
        is_written_here: whether the command writes `folder`.
        copy: the format of its copy of `results.jsonl`. None for no copy.
        is_local_table: whether `output` is a Delta table that must be in `folder`.
    """

    folder: Path
    output: Output | None = None
    is_written_here: bool = False
    copy: Format | None = None
    is_local_table: bool = False

    @classmethod
    def of(cls, context: typer.Context) -> Destination:
        """Return the destination of `submit`'s parameters, and warn about those that have no effect.

        Raises:
            BadParameter: they contradict each other.
        """
        given = context.params
        out, uri, detach = given["out"], given["output_uri"], given["detach"]
        form = Format(given["output_format"])
        prune, is_table = given["prune"] or given["prune_all"], form is Format.DELTA
        if prune and not is_table:
            raise typer.BadParameter("--prune needs --output-format delta")
        is_folder = not is_uri(out) or out.startswith("file://")
        folder = Path(path_of(out)) if is_folder else Path("out")
        if form is Format.CSV and (uri or detach or not is_folder):
            raise typer.BadParameter(
                "--output-format csv needs a local --out folder, without --output-uri or --detach; the cluster itself "
                "writes jsonl, parquet, coco or delta"
            )
        if not uri:
            _warn_if_named_like_a_file(out, form)
        drawing = ["annotate_limit", "annotate"] if given["annotate"] else ["annotate_limit"]
        if uri or is_table or not is_folder:
            if is_local_table := is_folder and not uri:
                if not is_loopback(given["address"]):
                    raise typer.BadParameter(_REMOTE_TABLE)
                out = folder.absolute().resolve().as_uri()
            if uri:
                warn_unused(context, "with --output-uri", "out", *drawing)
            else:
                warn_unused(context, "when the scheduler writes the results", *drawing)
            output = Output(to_uri(uri or out), OutputFormat[form.name], prune=prune, prune_all=given["prune_all"])
            return cls(folder, output, is_local_table=is_local_table)
        if detach:
            remedy = "pass a URI as --out, or use --output-uri"
            warn_unused(context, f"with --detach; {remedy}", "out", "output_format")
            warn_unused(context, "with --detach", *drawing)
            return cls(folder)
        if (folder / LOG).is_dir():
            warn(f"{folder} has a Delta table, which this run does not update; add --output-format delta")
        return cls(folder, is_written_here=True, copy=None if form is Format.JSONL else form)

    @property
    def is_table(self) -> bool:
        """Whether the results go to a Delta table."""
        return self.output is not None and self.output.format is OutputFormat.DELTA

    def finish(self, client: Client, tasks: Sequence[Task], tenant: str) -> None:
        """Write the copy once the results are complete and closed, or check that the table is on this machine.

        Raises:
            FailedPreconditionError: the scheduler has written the table elsewhere, as it does behind a tunnel.
        """
        if self.is_written_here:
            copies.update(self.folder, self.copy, client, tasks, tenant)
        elif self.is_local_table and not (self.folder / LOG).is_dir():
            raise FailedPreconditionError(f"there is no table in {self.folder} on this machine: {_REMOTE_TABLE}")


def _warn_if_named_like_a_file(out: str, form: Format) -> None:
    meant = _FILE_SUFFIXES.get(Path(out).suffix.lower())
    if meant is not None and not (meant == "delta" and form is Format.DELTA):
        advice = f"add --output-format {meant}" if meant != form.name.lower() else "see --output-format"
        warn(f"--out {out} is a folder, and its name does not choose the format ({form.name.lower()}); {advice}")
