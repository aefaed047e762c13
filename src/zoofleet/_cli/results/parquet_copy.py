"""The `results.parquet` of an `--out` folder: a copy of its `results.jsonl`."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path
from typing import Final

from zoofleet._cli.console import counted, escape, stdout, warn
from zoofleet._cli.results.result_file import ResultFile, naming
from zoofleet._formats.earlier_outputs import RESULTS_FILE
from zoofleet.errors import InvalidArgumentError

PARQUET_FILE: Final = "results.parquet"


def can_write_parquet() -> bool:
    """Return whether pyarrow is installed, and warn if it is not."""
    if find_spec("pyarrow") is None:
        warn(f"{PARQUET_FILE} requires pyarrow; writing only {RESULTS_FILE}. Run pip install '.[parquet]' in a clone")
        return False
    return True


def write_parquet(folder: Path) -> None:
    """Convert a folder's results in memory, once they are merged and closed, and replace the copy atomically.

    Raises:
        FailedPreconditionError: another run has begun to write the results.
        InvalidArgumentError: Parquet cannot hold the values of a pass-through column.
    """
    import pyarrow as pa
    from pyarrow import parquet

    from zoofleet._formats.output_tables import OutputReader

    target, partial = folder / PARQUET_FILE, folder / f".{PARQUET_FILE}.part"
    with ResultFile(folder / RESULTS_FILE), naming(target):
        table = OutputReader(lambda name: (folder / name).open("rb"), lambda _: (), None).file(RESULTS_FILE)
        try:
            with partial.open("wb") as file:
                parquet.write_table(table, file)
            partial.replace(target)
        except pa.ArrowException as error:
            raise InvalidArgumentError(f"cannot write {target}: {error}; use --output-uri instead of --out") from None
        finally:
            partial.unlink(missing_ok=True)
    stdout().print(escape(f"{counted(table.num_rows, 'row')} → {target}"), soft_wrap=True)


def warn_if_outdated(folder: Path) -> None:
    """Warn if a folder has a copy that this run does not update."""
    if (folder / PARQUET_FILE).exists():
        warn(f"{folder / PARQUET_FILE} is from an earlier run; submit --output-format parquet updates it")
