"""Progress of downloads and uploads of models."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from zoofleet._terminal.console import stderr

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID

_STAGES: Final = {"waiting": "Waiting for a worker", "converting": "Converting and test-running"}


def download_bars() -> Progress:
    """Return progress bars for transfers of bytes."""
    from rich.progress import BarColumn, DownloadColumn, TextColumn, TimeRemainingColumn, TransferSpeedColumn

    from zoofleet._terminal.bars import new_bars

    return new_bars(
        stderr(),
        TextColumn("{task.description}"),
        BarColumn(bar_width=32),
        DownloadColumn(binary_units=True),
        TransferSpeedColumn(),
        TimeRemainingColumn(compact=True, elapsed_when_finished=True),
    )


class Stages:
    """Shows a bar for each stage that transfers bytes, and a line for each other stage."""

    def __init__(self, bars: Progress, **titles: str) -> None:
        self._titles = _STAGES | titles
        self._bars = bars
        self._tasks: dict[str, TaskID] = {}

    def show(self, stage: str, done: int, total: int | None) -> None:
        title = self._titles.get(stage, stage.capitalize())
        if stage not in ("downloading", "uploading"):
            self._bars.console.print(f"{title} …")
            return
        if stage not in self._tasks:
            self._tasks[stage] = self._bars.add_task(title)
        self._bars.update(self._tasks[stage], completed=done, total=total)
