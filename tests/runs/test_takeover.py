"""What a run does with the jobs of an interrupted one, on a cluster that cannot read the client's folder."""

import signal
from pathlib import Path

import pytest
from tests.support.colored_photos import finish, save_photos, start, submit
from tests.support.runs import DETECTOR, command, fleet_in, save_video
from tests.support.waiting import block_until

from zoofleet import JobState, read_output

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def fleet(redis_installed, tmp_path_factory):
    with fleet_in(tmp_path_factory.mktemp("fleet"), is_local=False) as client:
        yield client


@pytest.fixture(autouse=True)
def photos(client):
    save_photos("a", 30)
    save_photos("b", 3)


def interrupted(client, *arguments, pool="idle"):
    """Return the job of a command that is killed while it waits for a worker."""
    process = start(*arguments, "-m", DETECTOR, "--pool", pool)
    block_until(Path("out/.results.jsonl.unfinished").exists, "no job")
    process.kill()
    finish(process, -signal.SIGKILL)
    return next(client.list_jobs()).name


@pytest.mark.parametrize(("inputs", "count"), [("b", 3), ("a/1.png", 1), ("a b --priority 3", 33)])
def test_a_job_is_cancelled_only_by_a_run_that_does_its_work(client, inputs, count):
    name = interrupted(client, "a")
    ended = command(f"submit {inputs} -m {DETECTOR}")
    assert ended.code == 0 and name in ended.err and read_output("out").num_rows == count
    assert client.get_job(name).state is (JobState.CANCELLED if count == 33 else JobState.QUEUED)


def test_the_job_of_a_manifest_is_followed_again(client):
    name = interrupted(client, "--manifest", "a", pool="late")
    process = start("--manifest", "a", "-m", DETECTOR)
    assert any(f"Resuming {name}" in line for line in process.stderr)
    client.start_worker("--pool", "late")
    finish(process)
    assert next(client.list_jobs()).name == name and read_output("out").num_rows == 30


def test_the_job_of_a_changed_manifest_is_replaced(client):
    name = interrupted(client, "--manifest", "a")
    Path("a/1.png").unlink()
    assert command(f"submit --manifest a -m {DETECTOR}").code == 0
    assert client.get_job(name).state is JobState.CANCELLED and read_output("out").num_rows == 29


def test_a_run_resumes_without_drawing(client):
    submit("a", "-m", DETECTOR, signal_at=("annotated/", 20, signal.SIGKILL), code=-9)
    block_until(lambda: next(client.list_jobs()).finished, "the job still runs")
    assert "skipped 30 items already done" in command(f"submit a -m {DETECTOR} --no-annotate").out


def test_one_more_video_does_not_repeat_the_others(client):
    for name in ("1.mp4", "2.mp4"):
        save_video(Path(name), ["red"] * 3)
    submit("1.mp4", "-m", DETECTOR, signal_at=(".journal", 2, signal.SIGKILL), code=-9)
    assert "skipped 1 item already done" in command(f"submit 1.mp4 2.mp4 -m {DETECTOR}").out
    assert read_output("out").num_rows == 6
