"""CI runs every slow test within three commits, keeps its deadline, and stops at a failure."""

from __future__ import annotations

import re
import subprocess
import time
from collections import Counter
from itertools import chain
from pathlib import Path

import pytest
import yaml
from tests.support import budget, selection, tiers
from tests.support.forked import PYTHON
from tests.support.tools import tool

ROOT = Path(__file__).parents[2]
FILES = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")]


def commit(root: Path, files: dict[str, str]) -> str:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    git = ["git", "-C", root, "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for arguments in ("init -q", "add .", "commit -qm change"):
        subprocess.run([*git, *arguments.split()], check=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], text=True)


def run_pytest(root: Path, *options: str) -> str:
    (root / "pytest.ini").write_text(f"[pytest]\naddopts = --import-mode=importlib\npythonpath = {ROOT}\n")
    command = [PYTHON, "-m", "pytest", "--disable-plugin-autoload", "-p", "xdist", "-p", budget.__name__, *options]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(
    ("changed", "closest", "further"),
    [
        ("models/detection/fcos.py", "models/detection/test_reference.py", "gpu/test_families.py"),
        ("worker/engine/new.py", "worker/engine/test_costs.py", "gpu/test_families.py"),
        ("csrc/nms.cu", "ops/test_emulation.py", "gpu/test_families.py"),
        ("src/zoofleet/_runs/new.py", "runs/test_new.py", "cluster/test_submit.py"),
        ("src/zoofleet/_values/outcomes/batch.py", "worker/api/test_mixed_batches.py", "cluster/test_submit.py"),
        ("src/zoofleet/_outputs/batch_rows.py", "worker/api/test_mixed_batches.py", "cluster/test_submit.py"),
        ("tests/system/chaos/checks.py", "system/chaos/test_chaos.py", "system/test_children.py"),
    ],
)
def test_a_change_touches_its_closest_tests_first(changed: str, closest: str, further: str) -> None:
    files = [f"tests/{name}" for name in ("deploy/test_chart.py", further, closest)]
    touched = selection.priorities(files, [[changed]])
    assert sorted(touched, key=touched.get) == [f"tests/{closest}", f"tests/{further}"]


def test_a_changed_test_touches_only_itself() -> None:
    assert list(selection.priorities(FILES, [[FILES[0], "CHANGELOG.md"]])) == FILES[:1]


def test_every_package_touches_tests() -> None:
    for package in ROOT.glob("src/zoofleet/*/__init__.py"):
        path = package.resolve().relative_to(ROOT.resolve()).as_posix()
        assert selection.priorities(FILES, [[path]]), f"add {path} to selection.TOUCHES"


def test_the_slow_server_touches_the_tests_that_import_it() -> None:
    imports = re.compile(
        r"^from (benchmarks\.harness|tests\.support)(\.| import .*)(slow_server|s3|clouds)\b", re.MULTILINE
    )
    importers = [file for file in FILES if imports.search((ROOT / file).read_text())]
    assert importers
    assert list(selection.priorities(importers, [["benchmarks/harness/slow_server.py"]])) == importers


def test_a_third_of_the_files_comes_first_and_then_recent_changes(tmp_path: Path) -> None:
    files, firsts = [f"tests/p{index}/test_it.py" for index in range(30)], []
    for number in range(5):
        commit(tmp_path, {"p0/code.py": str(number), f"p{number + 1}/code.py": ""})
        order, waits = selection.ordered(files, tmp_path), selection.commits_until_due(files, tmp_path)
        assert order == selection.ordered(reversed(files), tmp_path)
        due = [file for file in files if not waits[file]]
        touched = [file for file in (files[0], *files[number + 1 : 0 : -1]) if waits[file]]
        assert set(order[: len(due)]) == set(due) and set(order[len(due) : len(due) + len(touched)]) == set(touched)
        firsts.append(due)
    assert all(sorted(chain(*firsts[start : start + 3])) == sorted(files) for start in range(3))


def test_no_group_has_much_more_than_a_third_of_the_files() -> None:
    assert max(Counter(selection.commits_until_due(FILES, ROOT).values()).values()) < 0.4 * len(FILES)


def test_a_release_is_published_only_after_all_tests() -> None:
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
    assert {"run": ".ci/run --all"} in jobs["test"]["steps"] and "test" in jobs["publish"]["needs"]


RECORDING = """
import pytest
@pytest.mark.parametrize("case", range({index} + 3))
def test_it(case, worker_id):
    with open(worker_id, "a") as log:
        log.write("{index}")
"""


@pytest.mark.slow
def test_processes_take_whole_files_in_order(tmp_path: Path) -> None:
    files = [f"tests/test_{number}.py" for number in range(6)]
    commit(tmp_path, dict.fromkeys(files, ""))
    for index, file in enumerate(selection.ordered(files, tmp_path)):  # changing them all keeps their order
        (tmp_path / file).write_text(RECORDING.format(index=index))
    assert "33 passed" in run_pytest(tmp_path, "-n2", "--dist=worksteal", f"--deadline={time.time() + 3600}")
    first, second = sorted(list(log.read_text()) for log in tmp_path.glob("gw?"))
    assert (first[0], second[0]) == ("0", "1")
    assert first == sorted(first) and second == sorted(second) and not set(first) & set(second)


EXPIRING = """
import pathlib, time, pytest
@pytest.fixture(scope="module")
def server():
    yield
    time.sleep(0.2)
    pathlib.Path("stopped").touch()
def test_in_time(server, pytestconfig): pytestconfig.option.deadline = 0
def test_late(server): assert False
"""


@pytest.mark.slow
def test_no_test_starts_after_the_deadline(tmp_path: Path) -> None:
    files = ["tests/test_a.py", "tests/test_b.py"]
    commit(tmp_path, dict.fromkeys(files, ""))
    first, second = selection.ordered(files, tmp_path)
    (tmp_path / first).write_text(EXPIRING)
    (tmp_path / second).write_text("def test_late(): assert False")
    output = run_pytest(tmp_path, "-n1", f"--deadline={time.time() + 3600}", "--file-durations=seconds.tsv")
    assert "1 passed, 2 deselected" in output
    for file, wait in selection.commits_until_due(files, tmp_path).items():
        assert f"1\t{file} ({'touched by recent changes' if wait else 'due in this commit'})\n" in output
    assert (tmp_path / "stopped").exists()
    rows = map(str.split, (tmp_path / "seconds.tsv").read_text().splitlines())
    assert {file: float(seconds) for seconds, file in rows}[first] >= 0.2


@pytest.mark.slow
def test_only_tests_that_are_due_start_in_overtime(tmp_path: Path) -> None:
    files = [f"tests/test_{number}.py" for number in range(12)]
    commit(tmp_path, dict.fromkeys(files, "def test_it(): pass"))
    due = {file for file, wait in selection.commits_until_due(files, tmp_path).items() if not wait}
    output = run_pytest(tmp_path, "-n2", "-rp", f"--deadline={time.time() - 1}")
    assert 0 < len(due) < len(files) and set(re.findall(r"^PASSED (.*)::", output, re.MULTILINE)) == due


SLEEPING = """
import time, pytest
@pytest.mark.slow
def test_slow(): time.sleep(0.3)
@pytest.mark.xfail(strict=True)
def test_quick(): time.sleep(30)
@pytest.mark.slow
@pytest.mark.timeout(0.1, func_only=True)
@pytest.mark.xfail(strict=True)
def test_slow_with_its_own_timeout(): time.sleep(30)
"""


@pytest.mark.slow
def test_slow_tests_get_a_longer_timeout(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(SLEEPING)
    options = "-p", "timeout", "-p", tiers.__name__, "--timeout=0.1", "-o", "timeout_func_only=true"
    assert "1 passed, 2 xfailed" in run_pytest(tmp_path, *options)


@pytest.mark.parametrize(
    ("steps", "code", "outcomes"),
    [
        ("step a true; step b true & wait $!", 0, ["a\tok", "b\tok"]),
        ("step a false; step b true", 1, ["a\tFAILED"]),
        # Bash can lose a signal while it starts a command, so b fails only once a is running.
        (
            (
                "step a sh -c 'touch started; exec sleep 100' & a=$!; "
                "(until [ -e started ]; do sleep 0.1; done; sleep 1; step b false; step c true) & wait $a"
            ),
            1,
            ["b\tFAILED"],
        ),
    ],
)
def test_a_failed_step_stops_the_others(steps: str, code: int, outcomes: list[str], tmp_path: Path) -> None:
    command = ["bash", "-euc", f'reports=.; source "$0"; {steps}', ROOT / ".ci/steps.sh"]
    # A surviving step would keep the pipes open until the timeout.
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=60, start_new_session=True, check=False)
    assert done.returncode == code
    assert [line.partition("\t")[2] for line in (tmp_path / "steps.tsv").read_text().splitlines()] == outcomes


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_a_missing_tool_fails_in_ci(ci: str, outcome: type, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match="no-such-program") as raised:
        tool("no-such-program")
    assert raised.type is outcome
