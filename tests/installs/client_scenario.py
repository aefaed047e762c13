"""What a client must do on every system. It runs in the client's own Python, in the folder that `clients.py` fills."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
from pathlib import Path

import zoofleet

WINDOWS = sys.platform == "win32"
ZOOFLEET = str(Path(sysconfig.get_path("scripts"), "zoofleet"))
PHOTOS = Path("Fotos café 猫")
CLASSIFIER = "mobilenet_v3_small@SHAPES_V1"
DETECTOR = "ssdlite320_mobilenet_v3_large@SHAPES_V1"
TIMEOUT = 300


def run(*arguments: str | Path, code: int = 0) -> str:
    done = subprocess.run([ZOOFLEET, *arguments], input=b"", capture_output=True, timeout=TIMEOUT, check=False)
    output = (done.stdout + done.stderr).decode()
    assert done.returncode == code and "Traceback" not in output, f"{arguments} exited with {done.returncode}: {output}"
    return output


def records(path: str) -> list[dict]:
    return [json.loads(line) for line in Path(path).read_bytes().splitlines()]


def photos() -> list[str]:
    return sorted(path.as_posix() for path in PHOTOS.glob("*/*.*"))


def a_call() -> None:
    with zoofleet.Client() as client:
        result = client.classify(Path(photos()[0]), model=CLASSIFIER)
    assert result.categories[0] == Path(photos()[0]).parent.name, result


def a_folder_with_spaces_and_accents() -> None:
    run("submit", PHOTOS, "-m", CLASSIFIER, "--out", "résultats 1")
    rows = records("résultats 1/results.jsonl")
    assert sorted(row["item"] for row in rows) == photos(), rows
    assert sum(row["categories"][0] != Path(row["item"]).parent.name for row in rows) <= 1, rows
    assert all(row["source"] == Path(row["item"]).resolve().as_uri() for row in rows), rows
    assert all(Path("résultats 1", row["annotated"]).is_file() for row in rows), rows
    assert sorted(os.listdir("résultats 1")) == ["annotated", "results.jsonl"]  # noqa: PTH208


def a_second_run() -> None:
    first, *_, last = map(Path, photos())
    shutil.copy(first, first.with_name("new.jpg"))
    last.write_bytes(first.read_bytes())
    second = ("-m", CLASSIFIER, "--out", "résultats 1", "--skip-done", "résultats 1")
    assert f"{len(photos()) - 2} items already done" in run("submit", PHOTOS, *second)
    for spelling in (PHOTOS.absolute(), PHOTOS / "*" / "*.*", *([str(PHOTOS).upper()] if WINDOWS else [])):
        assert f"{len(photos())} items already done" in run("submit", spelling, *second), spelling
    rows = {row["item"]: row for row in records("résultats 1/results.jsonl")}
    assert sorted(rows) == photos() and rows[last.as_posix()]["categories"] == rows[first.as_posix()]["categories"]
    assert len(list(Path("résultats 1/annotated").iterdir())) == len(rows)
    assert zoofleet.read_output(Path("résultats 1").absolute().as_uri()).num_rows == len(rows)


def names_that_differ_in_case() -> None:
    Path("cased").mkdir()
    for name in ("Cat.jpg", "cat.jpeg"):
        shutil.copy(photos()[0], Path("cased", name))
    run("submit", "cased", "-m", CLASSIFIER, "--out", "cased/out", "--output-format", "parquet")
    assert len(list(Path("cased/out/annotated").iterdir())) == 2
    assert "2 items already done" in run("submit", "cased", "-m", CLASSIFIER, "--skip-done", "cased/o*")


def results_that_another_program_has_open() -> None:
    second = ("submit", "cased", "-m", CLASSIFIER, "--out", "cased/out", "--skip-done", "cased/out")
    os.utime("cased/Cat.jpg", (5, 5))
    with Path("cased/out/results.jsonl").open("rb"):
        run(*second, code=1 if WINDOWS else 0)
    assert "2 items already done" in run(*second)
    assert len(records("cased/out/results.jsonl")) == len(list(Path("cased/out/annotated").iterdir())) == 2


def ctrl_c() -> None:
    """Interrupt a job that waits for a worker. Until then, its folder is locked."""
    arguments = ("submit", PHOTOS, "-m", CLASSIFIER, "--out", "résultats 1")
    before = records("résultats 1/results.jsonl")
    with zoofleet.Client() as client, Path("log").open("wb") as log:
        known = {job.name for job in client.list_jobs()}
        flags = subprocess.CREATE_NO_WINDOW if WINDOWS else 0  # a console of its own
        command = [ZOOFLEET, *arguments, "--pool", "none"]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, creationflags=flags)
        while not (new := {job.name for job in client.list_jobs()} - known):
            assert process.poll() is None, Path("log").read_bytes()
            time.sleep(0.2)
        assert "another run is writing" in run(*arguments, code=1)
        if WINDOWS:
            send = f"k.FreeConsole(); k.AttachConsole({process.pid}); k.SetConsoleCtrlHandler(0, 1)"
            code = f"import ctypes; k = ctypes.windll.kernel32; {send}; k.GenerateConsoleCtrlEvent(0, 0)"
            subprocess.run([sys.executable, "-c", code], input=b"", capture_output=True, check=True)
        else:
            process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130, Path("log").read_bytes()
        assert client.get_job(name := new.pop()).state.name == "QUEUED" and name in Path("log").read_text("utf-8")
    assert records("résultats 1/results.jsonl") == before
    run(*arguments)


def own_weights_and_evaluations() -> None:
    weights = Path("my model.safetensors").absolute().as_uri()
    run("models", "add", "mobilenet_v3_small@own", weights, "--like", "SHAPES_V1", "--categories", "labels.txt")
    for images in (PHOTOS, "shard.tar", "shard.parquet"):
        run("evaluate", "mobilenet_v3_small@own", images, "--json", "report.json")
        report = json.loads(Path("report.json").read_bytes())
        assert report["metrics"]["acc@1"] > 0.9, report


def a_video() -> None:
    video = Path("videos/000000.mp4")
    run("video", video, "-m", DETECTOR, "--track", "--frame-step", "12", "--out", "stream")
    assert [row["frame"] for row in records("stream/000000.jsonl")] == [0, 12, 24, 36]
    job = ("submit", "videos", "-m", DETECTOR, "--frame-step", "12", "--start-time", "2027-01-01 08:00")
    run(*job, "--annotate", "--out", "job")
    rows = records("job/results.jsonl")
    assert [(row["video"], row["frame"]) for row in rows] == [(video.as_posix(), each) for each in (0, 12, 24, 36)]
    assert Path("job", rows[0]["annotated"]).stat().st_size


def other_commands() -> None:
    assert "is reachable" in run("doctor")
    assert "succeeded" in run("jobs", "list")
    run("bench", "-m", CLASSIFIER, "--duration", "1", "--warmup", "0")
    if WINDOWS:
        for command in ("up", "scheduler", "worker"):
            assert "needs Linux" in run(command, code=1)
        assert "on this Windows machine" in run("submit", PHOTOS, "-m", CLASSIFIER, "--output-uri", "there", code=1)


if __name__ == "__main__":
    for step in (
        *(a_call, a_folder_with_spaces_and_accents, a_second_run, names_that_differ_in_case),
        *(results_that_another_program_has_open, ctrl_c, own_weights_and_evaluations, a_video, other_commands),
    ):
        print(f"    {step.__name__.replace('_', ' ')}", flush=True)
        step()
