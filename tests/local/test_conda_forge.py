"""Programs that are fetched from conda-forge."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from zoofleet._local import conda_forge, redis_server
from zoofleet.errors import UnavailableError

FIND: Final = "from zoofleet._local.redis_server import find_redis_server as find; print(find())"
NOWHERE: Final = {"HTTPS_PROXY": "http://127.0.0.1:9", "https_proxy": "http://127.0.0.1:9"}
ABORTING_RATTLER: Final = """
import atexit, os

atexit.register(os.abort)

class VirtualPackage:
    detect = list

async def solve(*_, **__):
    return []

async def install(*_, **__):
    {install}
"""


def finding(cache: Path, **environment: str) -> subprocess.Popen[str]:
    """Look for a redis-server in a process of its own, on a machine that has none."""
    variables = {**os.environ, "PATH": "", "XDG_CACHE_HOME": str(cache), **environment}
    return subprocess.Popen(
        [sys.executable, "-c", FIND], env=variables, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )


@pytest.mark.slow
def test_one_of_several_processes_fetches_a_redis_server(tmp_path: Path) -> None:
    processes = [finding(tmp_path) for _ in range(2)]
    answers = [process.communicate(timeout=120) for process in processes]
    if not os.environ.get("CI") and any("conda-forge" in errors for _, errors in answers):
        pytest.skip("conda-forge cannot be reached")
    (path,) = {output.strip() for output, _ in answers}
    assert Path(path).is_relative_to(tmp_path)
    assert subprocess.run([path, "--version"], capture_output=True, text=True, check=True).stdout.startswith("Redis")
    with finding(tmp_path, **NOWHERE) as again:
        assert again.communicate(timeout=60)[0].strip() == path


def test_a_machine_without_any_is_told_what_to_do(tmp_path: Path) -> None:
    with finding(tmp_path, **NOWHERE) as process:
        _, errors = process.communicate(timeout=120)
    assert process.returncode == 1, errors
    assert "UnavailableError: redis-server is not on PATH" in errors and "--redis-url" in errors
    assert "cannot install redis-server=8 from conda-forge: " in errors and "Connection refused" in errors


@pytest.mark.parametrize(("install", "code"), [("pass", 0), ("raise ValueError('no such package')", 1)])
def test_a_library_that_aborts_at_interpreter_shutdown_does_no_harm(tmp_path: Path, install: str, code: int) -> None:
    """py-rattler does so in about one of 100 runs on a busy machine. This replacement always does."""
    (tmp_path / "rattler.py").write_text(ABORTING_RATTLER.format(install=install))
    with finding(tmp_path, PYTHONPATH=str(tmp_path)) as process:
        _, errors = process.communicate(timeout=120)
    assert process.returncode == code, errors
    assert ("from conda-forge: no such package; install it" in errors) == bool(code)
    assert any(tmp_path.rglob("installed")) != bool(code)


def test_py_rattler_is_asked_for_where_it_is_missing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setitem(sys.modules, "rattler", None)
    with pytest.raises(UnavailableError, match="py-rattler is not installed"):
        conda_forge.program("redis-server", redis_server._PACKAGE)
