"""A pytest plugin that runs test files by priority until a deadline, and reports their durations."""

from __future__ import annotations

import time
from collections import Counter
from pathlib import Path

import pytest
from tests.support import selection

_REASON = "the deadline of the test run has passed"

OVERTIME_SECONDS = 8 * 60
"""How long after the deadline the tests that are due still start. A slow machine might otherwise never run some."""

_DUE = pytest.StashKey[set[str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--deadline", type=float, help="run files in CI's order, until about this Unix time")
    parser.addoption("--file-durations", metavar="PATH", help="write the seconds of each test file to this file")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.deadline is not None and config.getoption("dist", "no") != "no":
        # Hand out whole files in order. Work stealing would start all but one process far down the list.
        config.option.dist = "loadfile"
        config.option.loadscopereorder = False


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.deadline is not None:
        files = selection.ordered({_file(item) for item in items}, config.rootpath)
        items.sort(key=lambda item: files.index(_file(item)))
        waits = selection.commits_until_due(files, config.rootpath)
        config.stash[_DUE] = {file for file in files if not waits[file]}


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if (deadline := item.config.option.deadline) is not None:
        overtime = OVERTIME_SECONDS if _file(item) in item.config.stash[_DUE] else 0
        if time.time() > deadline + overtime:
            pytest.skip(_REASON)


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report: pytest.TestReport) -> tuple[str, str, str] | None:
    """Count what the deadline leaves out as deselected, so that it does not bury the real skips."""
    return ("deselected", "-", "LEFT OUT") if _is_left_out(report) else None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    if config.option.file_durations:
        _report_durations(terminalreporter, Path(config.option.file_durations))
    if left_out := Counter(map(_file, filter(_is_left_out, terminalreporter.stats.get("deselected", ())))):
        touched = selection.priorities(left_out, selection.recent_changes(config.rootpath))
        waits = selection.commits_until_due(left_out, config.rootpath)
        terminalreporter.section("tests left out at the deadline")
        for file, count in sorted(left_out.items()):
            note = " (touched by recent changes)" if file in touched else ""
            terminalreporter.line(f"{count}\t{file}{note if waits[file] else ' (due in this commit)'}")


def _report_durations(terminal: pytest.TerminalReporter, path: Path) -> None:
    seconds: Counter[str] = Counter()
    for reports in terminal.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[_file(report)] += report.duration
    lines = [f"{total:.1f}\t{file}\n" for file, total in seconds.most_common()]
    path.write_text("".join(lines))
    terminal.section(f"seconds of the slowest files; all are in {path}")
    terminal.write("".join(lines[:40]))


def _is_left_out(test: pytest.Item | pytest.TestReport) -> bool:
    return isinstance(test, pytest.TestReport) and test.skipped and _REASON in str(test.longrepr)


def _file(test: pytest.Item | pytest.TestReport) -> str:
    return test.nodeid.partition("::")[0]
