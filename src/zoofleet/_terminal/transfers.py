"""Progress of downloads and uploads of models."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from zoofleet._terminal.console import is_verbose, stderr

if TYPE_CHECKING:
    from rich.progress import TaskID

    from zoofleet._terminal.bars import Bars

_TITLES: Final = {
    "waiting": "Waiting for a worker",
    "converting": "Converting and test-running",
}
_TRANSFERS: Final = ("downloading", "uploading")


def download_bars(*, transient: bool = False) -> Bars:
    """Return a display for the progress bars of downloads and uploads.

    With `transient`, the bars disappear when they stop and are left out of logs, except in verbose mode.
    """
    from rich.progress import BarColumn, DownloadColumn, TextColumn, TimeRemainingColumn, TransferSpeedColumn

    from zoofleet._terminal.bars import new_bars

    return new_bars(
        stderr(),
        TextColumn("{task.description}"),
        BarColumn(bar_width=32),
        DownloadColumn(binary_units=True),
        TransferSpeedColumn(),
        TimeRemainingColumn(compact=True, elapsed_when_finished=True),
        transient=transient and not is_verbose(),
    )


class Stages:
    """Shows the progress of adding a model: a bar for each download or upload, and a line for each other stage.

    Transient bars write only stages that can take long to logs: exporting, and with `logs_waiting` also waiting.
    """

    def __init__(self, bars: Bars, *, logs_waiting: bool = False, **titles: str) -> None:
        from zoofleet._client.weights import EXPORT_NOTICE  # slow to import

        self._titles = _TITLES | {"exporting": EXPORT_NOTICE} | titles
        self._logged = ("exporting", "waiting") if logs_waiting else ("exporting",)
        self._bars = bars
        self._tasks: dict[str, TaskID] = {}

    def show(self, stage: str, done: int, total: int | None) -> None:
        """Show the current stage. For a download or upload, `done` and `total` are in bytes."""
        title = self._titles.get(stage, stage.capitalize())
        if stage in _TRANSFERS:
            if stage not in self._tasks:
                self._tasks[stage] = self._bars.add_task(title)
            self._bars.update(self._tasks[stage], completed=done, total=total)
        elif self._bars.live.transient and stage not in self._logged:
            self._bars.show_status(f"{title} …")
        else:
            self._bars.console.print(f"{title} …", soft_wrap=True)
