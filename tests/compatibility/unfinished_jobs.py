"""Manifest jobs from a list and from tar shards, to Parquet and to Delta, which an upgrade interrupts."""

import itertools
import tarfile
import time
from contextlib import suppress

import pytest
from tests.system.rolling.run import PATIENCE

from zoofleet import Classify, JobState, Manifest, Output, OutputFormat, read_output
from zoofleet.errors import FailedPreconditionError

_TASK = Classify("mobilenet_v3_small@SHAPES_V1", top_k=3)
_FORMATS = (OutputFormat.PARQUET, OutputFormat.DELTA)
_SHARDS, _MEMBERS = 4, 40


class UnfinishedJobs:
    """Jobs over the same photos, and the scores that each of their rows must have."""

    def __init__(self, folder, client):
        self._folder, self._jobs = folder, {}
        photos = sorted(folder.glob("photos/*"))
        self._scores = {photo: client.classify(photo, model=_TASK.model, top_k=3).scores.tolist() for photo in photos}
        listed = {f"item-{number}": photos[number % len(photos)] for number in range(_SHARDS * _MEMBERS)}
        lines = (f"{item},photos/{photo.name}\n" for item, photo in listed.items())
        (folder / "items.csv").write_text("item_id,uri\n" + "".join(lines))
        (folder / "shards").mkdir()
        members = {}
        for shard in (folder / f"shards/{number}.tar" for number in range(_SHARDS)):
            with tarfile.open(shard, "w") as archive:
                for number in range(_MEMBERS):
                    photo = members[f"{shard.as_uri()}/{number}.png"] = photos[len(members) % len(photos)]
                    archive.add(photo, f"{number}.png")
        self._sources = {f"{folder.as_uri()}/items.csv": listed, f"{folder.as_uri()}/shards/*.tar": members}

    def begin(self, client):
        """Start each job, and pause it when it has results and its manifest is only partly read."""
        for source, kind in itertools.product(self._sources, _FORMATS):
            name = ""
            while not name or not client.get_job(name).expanding:  # it may have outrun the pause
                name = self._submit(client, source, kind)
                _wait_for_results(client, name)
                with suppress(FailedPreconditionError):
                    client.pause_job(name)

    def resume(self, client):
        for name in self._jobs:
            if client.get_job(name).paused:
                client.resume_job(name)

    def start(self, *clients):
        """Start each job through each client, and return when the first has results."""
        names = [
            self._submit(client, *each) for each in itertools.product(self._sources, _FORMATS) for client in clients
        ]
        _wait_for_results(clients[0], names[0])

    def _submit(self, client, source, kind):
        output = self._folder / f"outputs/unfinished-{len(self._jobs)}"
        job = client.create_job(Manifest(source), [_TASK], output=Output(output.as_uri(), kind))
        self._jobs[job.name] = output, self._sources[source]
        return job.name

    def check(self, client):
        """Wait for the jobs. Each item must have one row, with the scores of its photo."""
        for name, (output, photos) in self._jobs.items():
            client.wait_output(name, timeout=PATIENCE)
            job = client.get_job(name)
            assert (job.state, job.error_count, job.output.error) == (JobState.SUCCEEDED, 0, None), job
            rows = read_output(output, columns=["item", "scores"]).to_pylist()
            assert sorted(row["item"] for row in rows) == sorted(photos), f"{output} lacks or repeats a row"
            for row in rows:
                assert row["scores"] == pytest.approx(self._scores[photos[row["item"]]], abs=1e-4), row


def _wait_for_results(client, name):
    """Wait until a job has enough results for a part of its output."""
    deadline = time.monotonic() + PATIENCE
    while client.get_job(name).committed_count < 16:
        assert time.monotonic() < deadline, f"{name} has no results"
        time.sleep(0.02)
