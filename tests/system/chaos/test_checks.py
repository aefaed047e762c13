"""Each check sees what it is there to see: a check that never fails says nothing."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import random
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from itertools import islice

import pytest
from tests.system.chaos import checks, faults
from tests.system.chaos.checks import Emptying, Letter
from tests.system.chaos.plans import MODELS, Answer, Plan, make_plan, right_answer

from zoofleet import Job, JobState, Output
from zoofleet.errors import DeadlineExceededError, InternalError

PLAN = Plan(
    "j1x1", "red", MODELS, {"j1x1.0": b"image j1x1.0 ", "j1x1.1": b"bad j1x1.1 ", "j1x1.2": b"poison j1x1.2 "}, "uuid"
)
RIGHT = [right_answer(item_id, data, model) for item_id, data in PLAN.items.items() for model in MODELS]
JOB = Job("jobs/1", (), "red", 0, None, JobState.SUCCEEDED, 3, 6, 6, 4, None, None, None, None, None, None)


def changed(place: int, **fields: object) -> list[Answer]:
    answers = list(RIGHT)
    answers[place] = dataclasses.replace(answers[place], **fields)  # type: ignore[arg-type]
    return answers


def test_right_results_are_right() -> None:
    assert checks.check_results(PLAN, RIGHT) == []
    assert checks.check_job(PLAN, JOB, RIGHT) == []


@pytest.mark.parametrize(
    ("answers", "word"),
    [
        (RIGHT[1:], "LOST"),
        ([*RIGHT, RIGHT[0]], "DOUBLED"),
        (changed(0, label=right_answer("x", b"image j2x1.0 ", MODELS[0]).label), "WRONG"),
        (changed(0, item_id="j2x1.0"), "FOREIGN"),
        (changed(0, model="vgg11@random"), "FOREIGN"),
        (changed(0, label=None, error="PoisonItemError"), "INNOCENT GIVEN UP"),
        (changed(0, label=None, error="CancelledError"), "UNEXPECTED ERROR"),
        (changed(2, label=7, error=""), "WRONG"),
        (changed(4, label=7, error=""), "WRONG"),
        (changed(4, error="InternalError"), "UNEXPECTED ERROR"),
    ],
)
def test_a_wrong_result_is_seen(answers: Sequence[Answer], word: str) -> None:
    assert word in "".join(checks.check_results(PLAN, answers))


def test_only_faults_excuse_an_item_that_was_given_up() -> None:
    answers = changed(0, label=None, error="PoisonItemError")
    assert checks.check_results(PLAN, answers, excused=lambda item_id: item_id == "j1x1.0") == []
    assert checks.check_results(PLAN, answers, excused=lambda item_id: item_id == "j1x1.1") != []


def test_cancelled_results_are_right_in_cancelled_jobs_alone() -> None:
    answers = changed(0, label=None, error="CancelledError")
    assert checks.check_results(PLAN, answers, instead="CancelledError") == []
    assert checks.check_results(PLAN, RIGHT[1:], instead="CancelledError") != []
    job = dataclasses.replace(JOB, state=JobState.CANCELLED)
    assert checks.check_job(PLAN, job, RIGHT, cancelling=True) == []
    assert "STATE" in "".join(checks.check_job(PLAN, job, RIGHT))


def test_only_a_job_that_ends_at_its_deadline_may_lack_results() -> None:
    deadline = datetime(2026, 1, 1, tzinfo=UTC)
    job = dataclasses.replace(JOB, state=JobState.FAILED, end_time=deadline, error=DeadlineExceededError("late"))
    answers = changed(0, label=None, error="DeadlineExceededError")
    job = dataclasses.replace(job, error_count=5)
    assert checks.check_job(PLAN, job, answers, deadline=deadline) == []
    for wrong, due in (
        (job, None),
        (job, deadline + timedelta(seconds=1)),
        (dataclasses.replace(job, error=InternalError("fault")), deadline),
        (dataclasses.replace(job, state=JobState.SUCCEEDED), deadline),
    ):
        assert "UNEXPECTED ERROR" in "".join(checks.check_job(PLAN, wrong, answers, deadline=due))


def test_only_a_manifest_that_was_not_read_to_its_end_may_lack_items() -> None:
    plan = dataclasses.replace(PLAN, listed=True)
    job = dataclasses.replace(JOB, item_count=2, result_count=4, committed_count=4, error_count=2)
    cancelled = dataclasses.replace(job, state=JobState.CANCELLED)
    assert checks.check_job(plan, cancelled, RIGHT[:4], cancelling=True) == []
    assert "LOST" in "".join(checks.check_job(plan, cancelled, RIGHT[:3], cancelling=True))
    assert "TRUNCATED" in "".join(checks.check_job(plan, job, RIGHT[:4]))
    assert "TRUNCATED" in "".join(checks.check_job(PLAN, cancelled, RIGHT[:4], cancelling=True))


def output_of(parts: Sequence[Sequence[Answer]]) -> tuple[Job, dict[str, bytes]]:
    """A job and the files of its output."""
    files, entries = {}, []
    for number, answers in enumerate(parts):
        lines = [
            {"item": answer.item_id, "model": answer.model}
            | ({"error": {"type": answer.error}} if answer.error else {"labels": [answer.label]})
            for answer in answers
        ]
        name, data = f"part-{number:05d}.jsonl", "".join(f"{json.dumps(line)}\n" for line in lines).encode()
        files[name] = data
        digest = hashlib.sha256(data).hexdigest()
        entries.append({"name": name, "bytes": len(data), "sha256": digest, "result_count": len(lines)})
    files["manifest.json"] = json.dumps({"parts": entries}).encode()
    output = Output("file:///out", part_count=len(parts), written_count=sum(map(len, parts)))
    return dataclasses.replace(JOB, output=output), files


def test_an_output_with_each_result_once_is_right() -> None:
    assert checks.check_output(PLAN, *output_of([RIGHT[:2], RIGHT[2:]]), RIGHT) == []


@pytest.mark.parametrize(
    ("parts", "word"),
    [
        ([RIGHT[:2], RIGHT[3:]], "OUTPUT LACKS"),
        ([RIGHT[:3], RIGHT[2:]], "OUTPUT HAS TOO MUCH"),
        ([RIGHT[:2], changed(2, label=7, error="")[2:]], "OUTPUT HAS TOO MUCH"),
        ([RIGHT[2:], RIGHT[:2]], "another order"),
    ],
)
def test_an_output_with_other_results_is_seen(parts: Sequence[Sequence[Answer]], word: str) -> None:
    assert word in "".join(checks.check_output(PLAN, *output_of(parts), RIGHT))


def test_an_output_whose_files_are_not_what_its_manifest_says_is_seen() -> None:
    job, files = output_of([RIGHT[:2], RIGHT[2:]])
    part = files["part-00001.jsonl"]
    without_manifest = {name: data for name, data in files.items() if name != "manifest.json"}
    for changed_files, word in (
        (without_manifest, "no complete one"),
        (files | {"part-00001.jsonl": part + b"\n"}, "PART"),
        (files | {"part-00002.jsonl": part}, "in no manifest"),
    ):
        assert word in "".join(checks.check_output(PLAN, job, changed_files, RIGHT))
    assert job.output is not None
    for output in (dataclasses.replace(job.output, part_count=3), dataclasses.replace(job.output, written_count=5)):
        said = checks.check_output(PLAN, dataclasses.replace(job, output=output), files, RIGHT)
        assert "counts otherwise" in "".join(said)
    given_up = dataclasses.replace(job, output=dataclasses.replace(job.output, error=InternalError("fault")))
    assert "no complete one" in "".join(checks.check_output(PLAN, given_up, files, RIGHT))


def test_a_lease_of_a_paused_job_is_seen() -> None:
    assert checks.check_paused("j1x1", 7, [5, 7]) == []
    assert "RUNS WHILE PAUSED" in "".join(checks.check_paused("j1x1", 7, [5, 8]))


def test_dead_letters_that_are_lost_doubled_or_still_there_are_seen() -> None:
    one, other = Letter("jobs/1", "j1x1.2", MODELS[0]), Letter("jobs/1", "j1x1.2", MODELS[1])
    assert checks.check_letters([one, other], [one], [other]) == []
    assert "LOST LETTER" in "".join(checks.check_letters([one, other], [one], []))
    assert "DOUBLED LETTER" in "".join(checks.check_letters([one], [one, one], []))
    assert "GHOST LETTER" in "".join(checks.check_letters([one], [one], [one]))


def test_a_file_that_is_left_over_is_seen() -> None:
    assert checks.check_blobs(["identity", "used", ".zoofleet-1.part"]) == []
    assert "LEFTOVER FILE" in "".join(checks.check_blobs(["items/1/.zoofleet-1.part"]))
    assert "LEFTOVER FILE" in "".join(checks.check_blobs(["identity", "used", "items/1/0-a"]))


def test_a_lost_job_may_lack_results_but_has_no_wrong_ones() -> None:
    assert checks.check_results(PLAN, RIGHT[1:], complete=False) == []
    assert checks.check_results(PLAN, [*RIGHT, RIGHT[0]], complete=False) != []


@pytest.mark.parametrize(
    ("fields", "word"),
    [
        ({"state": JobState.RUNNING}, "STUCK"),
        ({"state": JobState.FAILED}, "STATE"),
        ({"item_count": 2}, "TRUNCATED"),
        ({"committed_count": 5}, "COUNTS"),
        ({"error_count": 0}, "COUNTS"),
    ],
)
def test_a_wrong_job_is_seen(fields: dict[str, object], word: str) -> None:
    job = dataclasses.replace(JOB, **fields)  # type: ignore[arg-type]
    assert word in "".join(checks.check_job(PLAN, job, RIGHT))


def test_only_an_emptied_redis_may_lose_jobs_and_must() -> None:
    emptied = [Emptying(10.0, 11.0)]

    def problems(began: float, acknowledged: float, *, found: bool) -> str:
        return "".join(checks.check_existence("jobs/1", began, acknowledged, emptied, found=found))

    assert problems(12.0, 13.0, found=True) == problems(8.0, 9.0, found=False) == ""
    assert problems(9.5, 10.5, found=True) == problems(9.5, 10.5, found=False) == ""
    assert "LOST JOB" in problems(12.0, 13.0, found=False)
    assert "GHOST" in problems(8.0, 9.0, found=True)


def test_a_reader_that_goes_on_elsewhere_is_seen() -> None:
    whole = [("a", 1), ("b", 2), ("c", 3)]
    assert checks.check_cursor("j1x1", whole, 1, whole[1:]) == []
    for resumed in (whole, whole[2:], [("b", 2), ("c", 4)], [("c", 3), ("b", 2)]):
        assert "CURSOR" in "".join(checks.check_cursor("j1x1", whole, 1, resumed))


def test_a_job_made_twice_is_seen() -> None:
    assert checks.check_repeat("j1x1", "jobs/1", "jobs/1") == []
    assert checks.check_repeat("j1x1", "jobs/1", "jobs/2") != []
    assert checks.check_doubles({"j1x1": {"jobs/1"}}) == []
    assert checks.check_doubles({"j1x1": {"jobs/1", "jobs/2"}}) != []


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("{zoofleet}:lease:7", {"job": b"1"}),
        ("{zoofleet}:leases", ["7"]),
        ("{zoofleet}:lane:red", ["1:0:0:5:0"]),
        ("{zoofleet}:quarantine", ["1:0:0:1:2"]),
        ("{zoofleet}:job:1:items", {}),
        ("{zoofleet}:tenant:red:active", ["1"]),
        ("{zoofleet}:uploads", ["1"]),
        ("{zoofleet}:bytes", {"*": b"12"}),
        ("{zoofleet}:worker:dead", {}),
        ("{zoofleet}:workers", ["dead", "w0-0"]),
    ],
)
def test_a_leftover_is_seen(key: str, value: object) -> None:
    clean: dict[str, object] = {
        "{zoofleet}:token": "9",
        "{zoofleet}:bytes": {"*": b"0"},
        "{zoofleet}:workers": ["w0-0"],
        "{zoofleet}:worker:w0-0": {},
    }
    assert checks.check_leftovers(clean, ["w0-0"]) == []
    assert "LEFTOVER" in "".join(checks.check_leftovers(clean | {key: value}, ["w0-0"]))


def test_workers_that_are_busy_missing_or_dead_are_seen() -> None:
    assert checks.check_fleet({"workers/a": 0}, {"workers/a"}) == []
    assert "BUSY" in "".join(checks.check_fleet({"workers/a": 1}, {"workers/a"}))
    assert "FLEET" in "".join(checks.check_fleet({}, {"workers/a"}))
    assert "FLEET" in "".join(checks.check_fleet({"workers/a": 0, "workers/b": 0}, {"workers/a"}))


def test_a_traceback_is_seen_with_its_cause() -> None:
    log = ["ready", "a fault in claiming", "Traceback (most recent call last):", "  File x", "    y()", "TypeError: z"]
    assert checks.check_log("scheduler-0", ["ready"]) == []
    refusal = (
        "FailedPreconditionError: blob_uri 'x' is not the blob store of this Redis's other schedulers: it has none"
    )
    assert checks.check_log("scheduler-0", [*log[:-1], refusal]) == []
    (problem,) = checks.check_log("scheduler-0", [*log, *log])
    assert "2 in scheduler-0" in problem and "a fault in claiming" in problem and "TypeError: z" in problem


def test_a_seed_chooses_faults_and_plans() -> None:
    first, again, other = (list(islice(faults.schedule(random.Random(seed), 1.0), 1000)) for seed in (1, 1, 2))
    assert first == again != other
    assert {fault.kind for fault in first} == set(faults.WEIGHTS)
    assert make_plan("j1x1", random.Random(1)) == make_plan("j1x1", random.Random(1))
    assert sum(data.startswith(b"poison") for data in make_plan("j1x1", random.Random(1), "poison").items.values()) == 1
