"""Progress bars for a terminal or a notebook."""

from __future__ import annotations

import sys
import time
from typing import Any, Final

from rich.console import Console
from rich.progress import Progress, ProgressColumn, TaskID

_NOTEBOOK_INTERVAL: Final = 0.2
"""Minimum seconds between updates of a notebook's cell."""


def new_bars(console: Console, *columns: ProgressColumn) -> Progress:
    """Return progress bars on a console, or in the current cell of a notebook."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    kind = _NotebookBars if hasattr(shell, "kernel") else Progress
    return kind(*columns, console=console, redirect_stdout=False)


class _NotebookBars(Progress):
    """Updates a display of the cell. Rich's own support for notebooks requires ipywidgets."""

    _display: Any = None
    _shown_at = 0.0

    def start(self) -> None:
        """Show nothing until there is a bar."""

    def stop(self) -> None:
        """Show the final state."""
        self.refresh()

    def update(self, task_id: TaskID, **changes: Any) -> None:
        """Change a bar."""
        super().update(task_id, **changes)
        if time.monotonic() - self._shown_at > _NOTEBOOK_INTERVAL:
            self.refresh()

    def refresh(self) -> None:
        """Show the current state."""
        self._shown_at = time.monotonic()
        if self._display is not None:
            self._display.update(self)
        elif self.tasks:
            self._display = sys.modules["IPython.display"].display(self, display_id=True)
