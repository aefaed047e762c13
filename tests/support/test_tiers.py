"""Each test is in exactly one of the quick and the slow suite."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from tests.support import tiers
from tests.support.forked import PYTHON

SUITE = """
import pytest
def test_quick(): pass
def test_listed(): pass
@pytest.mark.slow
def test_marked(): pass
"""


def collect(folder: Path, *options: str) -> subprocess.CompletedProcess[str]:
    (folder / "pytest.ini").write_text(f"[pytest]\nmarkers = slow\npythonpath = {tiers.SLOW_LIST.parents[1]}\n")
    (folder / "conftest.py").write_text(
        "from pathlib import Path\nfrom tests.support import tiers\ntiers.SLOW_LIST = Path('slow.txt')\n"
    )
    (folder / "slow.txt").write_text("test_suite.py::test_listed\n")
    (folder / "test_suite.py").write_text(SUITE)
    command = [PYTHON, "-m", "pytest", "--disable-plugin-autoload", "-p", tiers.__name__, "--co", "-q", *options]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("part", "options", "expected"),
    [
        ("", [], "quick listed marked"),
        ("", ["-m", "not slow"], "quick"),
        ("", ["-m", "slow"], "listed marked"),
        ("sample", [], "quick"),
        ("rest", ["-m", "not slow"], "listed marked"),
        ("all", ["-m", "not slow"], "quick listed marked"),
    ],
)
def test_selection(
    part: str, options: list[str], expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(tiers.VARIABLE, part)
    assert re.findall(r"::test_(\w+)", collect(tmp_path, *options).stdout) == expected.split()


def test_an_unknown_part_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(tiers.VARIABLE, "some")
    assert "must be sample, rest or all, got 'some'" in collect(tmp_path).stderr


def test_the_last_matching_pattern_decides() -> None:
    slow = tiers.SlowList("# comment\na\n!a/x.py::test_one\na/x.py::test_one[large*]\nb.py::test_two\n")
    listed = ["a/y.py::test_one", "a/x.py::test_one_more", "a/x.py::test_one[large-1]", "b.py::test_two[1]"]
    others = ["ab/y.py::test_one", "a/x.py::test_one[small]", "b.py::test_two_more"]
    assert [name for name in listed + others if f"tests/{name}" in slow] == listed


def test_the_list_names_existing_tests() -> None:
    """Otherwise a slow test would join the quick suite when it is renamed."""

    def exists(line: str) -> bool:
        path, _, function = line.removeprefix("!").partition("[")[0].partition("::")
        definition = "def " + function.replace("*", r"\w*") + r"\("
        found = tiers.SLOW_LIST.parent.glob(path)
        return any(not function or re.search(definition, each.read_text()) for each in found)

    assert [line for line in tiers.SlowList(tiers.SLOW_LIST.read_text()).lines if not exists(line)] == []
