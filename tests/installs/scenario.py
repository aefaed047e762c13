"""What every installation must do, run through its command line and checked against the demo's ground truth.

`python -m tests.installs.scenario FOLDER` runs it on the cluster at ZOOFLEET_ADDRESS, which must be allowed to read and
write that folder.
"""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import av
import pyarrow.parquet as pq
from demo import dataset
from demo.world import CATEGORIES

ROOT = Path(__file__).parents[2]
CLASSIFIER = "mobilenet_v3_small"
DETECTOR = "ssdlite320_mobilenet_v3_large"
IMAGES = 16
FRAMES = 48
TIMEOUT = 600


class Scenario:
    """Runs a `zoofleet` program in a folder, with the given environment or this process's."""

    def __init__(self, program: Path, folder: Path, environment: Mapping[str, str] | None = None) -> None:
        self._program = program
        self._folder = folder
        self._environment = environment

    def run(self) -> None:
        self._write_inputs()
        for step in (self._own_weights, self._images_to_parquet, self._evaluation, self._video, self._video_job):
            print(f"    {step.__name__.strip('_').replace('_', ' ')}", flush=True)
            step()

    def _zoofleet(self, arguments: str) -> None:
        run = subprocess.run(
            [self._program, *shlex.split(arguments)],
            cwd=self._folder,
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        assert run.returncode == 0, f"zoofleet {arguments} exited with {run.returncode}:\n{run.stdout}"

    def _uri(self, name: str) -> str:
        return (self._folder / name).as_uri()

    def _rows(self, name: str) -> list[dict]:
        return pq.read_table(sorted((self._folder / name).glob("*.parquet"))).to_pylist()

    def _write_inputs(self) -> None:
        dataset.write_classes(self._folder, 1, IMAGES)
        dataset.write_images(self._folder, 1, 4)
        dataset.write_videos(self._folder, 1, 1)
        (self._folder / "labels.txt").write_text("\n".join(CATEGORIES))
        # The title is in Latin-1, as old cameras write it.
        clip = self._folder / "clip.mp4"
        with av.open(self._folder / "videos/000000.mp4") as source, av.open(clip, "w") as target:
            target.metadata["title"] = "Entr?e"
            stream = target.add_stream_from_template(source.streams.video[0])
            for packet in source.demux():
                if packet.size:
                    packet.stream = stream
                    target.mux(packet)
        clip.write_bytes(clip.read_bytes().replace(b"Entr?e", "Entrée".encode("latin-1")))

    def _own_weights(self) -> None:
        for builder in (CLASSIFIER, DETECTOR):
            (file,) = (ROOT / "demo/weights").glob(f"{builder}-*.safetensors")
            self._zoofleet(f"models add {builder}@own {file.as_uri()} --like SHAPES_V1 --categories labels.txt")

    def _images_to_parquet(self) -> None:
        self._zoofleet(f"submit classes -m {CLASSIFIER}@own --output-uri {self._uri('table')} --output-format parquet")
        rows = self._rows("table")
        assert len({row["item"] for row in rows}) == len(rows) == IMAGES, rows
        wrong = [row for row in rows if row["categories"][0] != Path(row["item"]).parent.name]
        assert len(wrong) <= 1, wrong

    def _evaluation(self) -> None:
        self._zoofleet(f"evaluate {DETECTOR}@own images --annotations annotations.json --json report.json")
        metrics = json.loads((self._folder / "report.json").read_text())["metrics"]
        assert metrics["box_AP"] > 0.6, metrics

    def _video(self) -> None:
        self._zoofleet(f"video clip.mp4 -m {DETECTOR}@own --track --frame-step 2 --out stream")
        frames = [json.loads(line) for line in (self._folder / "stream/clip.jsonl").read_text().splitlines()]
        assert [frame["frame"] for frame in frames] == list(range(0, FRAMES, 2))
        _check_tracks([frame["results"][0]["track_ids"] for frame in frames])
        with av.open(self._folder / "stream/clip.mp4") as annotated:
            assert sum(1 for _ in annotated.decode(video=0)) == len(frames)

    def _video_job(self) -> None:
        output = f"--output-uri {self._uri('tracks')} --output-format parquet"
        self._zoofleet(f"submit --manifest {self._uri('clip.mp4')} -m {DETECTOR}@own --track --frame-step 2 {output}")
        rows = self._rows("tracks")
        assert [row["frame"] for row in rows] == list(range(0, FRAMES, 2))
        _check_tracks([row["track_ids"] for row in rows])


def _check_tracks(frames: list[list[int]]) -> None:
    """The video has at least four shapes, most of which stay in view."""
    lengths = Counter(track for frame in frames for track in frame if track)
    assert sum(length > len(frames) / 2 for length in lengths.values()) >= 3, lengths


if __name__ == "__main__":
    Scenario(Path(sys.executable).with_name("zoofleet"), Path(sys.argv[1]).absolute()).run()
