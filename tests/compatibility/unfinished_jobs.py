"""Jobs of lists, tar shards and videos, which an upgrade interrupts."""

import itertools
import tarfile
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.video_files import video
from tests.system.rolling.run import PATIENCE

from zoofleet import Classify, JobState, Manifest, Output, OutputFormat, Videos, VideoTask, read_output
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
            while not name or not _is_partly_read(client.get_job(name)):  # it may have outrun the pause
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


class UnfinishedVideos:
    """Video jobs, at a rate at which 0.4 takes other frames than later versions."""

    def __init__(self, folder, client):
        self._folder, self._jobs = folder, {}
        self._tasks = [VideoTask(_TASK, frames_per_second=0.11)]
        self._paths = [folder / f"videos/{number}.mkv" for number in range(12)]
        (folder / "videos").mkdir()
        data = video("matroska", "libx264", options={"preset": "ultrafast", "g": "250"}, count=2000, size=(16, 16))
        for path in self._paths:
            path.write_bytes(data)
        self._first, name = self._submit(client, Videos(self._paths[:1]))
        self._frames = [frame.frame_index for frame in client.read_video_results(name)]
        client.wait_output(name, timeout=PATIENCE)

    def _submit(self, client, videos, **options):
        output = Path(tempfile.mkdtemp(dir=self._folder / "outputs"))
        job = client.create_job(videos, self._tasks, output=Output(output.as_uri(), OutputFormat.PARQUET), **options)
        return output, job.name

    def begin(self, client):
        """Pause a job whose manifest is only partly cut, and one of uploaded segments."""
        for videos, count in ((Manifest(f"{self._folder.as_uri()}/videos/*.mkv"), 12), (Videos(self._paths[:3]), 3)):
            job = None
            while job is None or job.expanding != isinstance(videos, Manifest):  # it may have outrun the pause
                output, name = self._submit(client, videos)
                _wait_for_results(client, name, 2)
                with suppress(FailedPreconditionError):
                    job = client.pause_job(name)
            self._jobs[name] = output, count

    def check(self, client):
        """The jobs must end with each frame once."""
        for name, (output, count) in self._jobs.items():
            client.resume_job(name)
            client.wait_output(name, timeout=PATIENCE)
            rows = read_output(output, columns=["video", "frame", "error"]).to_pylist()
            found = sorted((Path(row["video"]).name, row["frame"], row["error"]) for row in rows)
            assert found == sorted((path.name, at, None) for path in self._paths[:count] for at in self._frames)

    def check_resampled(self, client):
        """A second run must not keep the frames that 0.4 has chosen."""
        for videos in (Videos(self._paths[:1]), Manifest(self._paths[0].as_uri())):
            output, name = self._submit(client, videos, skip_done=[self._first])
            frames = [frame.frame_index for frame in client.read_video_results(name)]
            assert frames == [round(25 * at / 0.11) for at in range(9)] != self._frames
            client.wait_output(name, timeout=PATIENCE)
        _, name = self._submit(client, Videos(self._paths[:1]), skip_done=[output])
        assert client.get_job(name).skipped == {"done": 1}


def _is_partly_read(job):
    return job.expanding or job.item_count < _SHARDS * _MEMBERS  # a range's items count once they have run


def _wait_for_results(client, name, count=16):
    """Wait until a job has results, by default enough for a part of its output."""
    deadline = time.monotonic() + PATIENCE
    while client.get_job(name).committed_count < count:
        assert time.monotonic() < deadline, f"{name} has no results"
        time.sleep(0.02)
