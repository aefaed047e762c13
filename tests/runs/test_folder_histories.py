"""Random histories of one `--out` folder. After each exit code 0, it holds what the manual promises.

`ZOOFLEET_FOLDER_SEEDS` sets the number of histories.
"""

import csv
import os
import random
import signal
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from tests.support.colored_photos import start
from tests.support.onnx_graphs import CHANNELS
from tests.support.runs import CLASSIFIER, SEGMENTER, command, save_image, save_video

from zoofleet import read_output

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SEEDS = range(int(os.environ.get("ZOOFLEET_FOLDER_SEEDS", "4")))
STEPS, FRAMES = 30, 4
OWN_FILES = ("out/notes.txt", "out/label_maps/mine.png", "out/annotated/mine.jpg")
CHOICES = {
    "folder": ["a", "b"],
    "is_manifest": [False, True],
    "model": [SEGMENTER, CLASSIFIER],
    "form": ["jsonl", "csv", "parquet"],
    "draws": [False, True],
    "merges": [False, True],
    "frame_step": [1, 2],
}


@dataclass(frozen=True)
class Options:
    folder: str = "a"
    is_manifest: bool = False
    model: str = SEGMENTER
    form: str = "csv"
    draws: bool = True
    merges: bool = False
    frame_step: int = 1

    def __str__(self):
        flags = {
            "--no-annotate": not self.draws,
            "--skip-done out": self.merges,
            f"--frame-step {self.frame_step}": self.frame_step > 1,
            "--manifest": self.is_manifest,
        }
        given = " ".join(flag for flag, is_given in flags.items() if is_given)
        return f"-m {self.model} --output-format {self.form} {given} {self.folder}"


class History:
    """The inputs' true colors, and the rows that the folder is known to have."""

    def __init__(self, seed):
        self.rng, self.options, self.colors, self.stored = random.Random(seed), Options(), {}, {}
        for folder in "ab":
            for name in ("0.mp4", *(f"{number}.png" for number in range(12))):
                self.write(f"{folder}/{name}")
        for name in OWN_FILES:
            save_image(Path(name), "white")

    def write(self, name):
        color = self.colors[name] = self.rng.choice(CHANNELS)
        save_video(Path(name), [color] * FRAMES) if name.endswith("mp4") else save_image(Path(name), color)

    def add_or_edit(self):
        self.write(f"{self.options.folder}/{self.rng.randrange(16)}.{self.rng.choice(['png', 'png', 'mp4'])}")

    def remove(self):
        name = self.rng.choice([name for name in self.colors if name[0] == self.options.folder and "/0." not in name])
        Path(name).unlink()
        del self.colors[name]

    def change_an_option(self):
        name = self.rng.choice(list(CHOICES))
        others = [each for each in CHOICES[name] if each != getattr(self.options, name)]
        self.options = replace(self.options, **{name: self.rng.choice(others)})

    def interrupt(self):
        number = self.rng.choice([signal.SIGKILL, signal.SIGINT, signal.SIGTERM])
        process = start(*str(self.options).split(), signal_at=("out/", self.rng.randrange(2, 35), int(number)))
        assert "Traceback" not in process.communicate(timeout=200)[1]
        if process.returncode == 0:
            self.check()
        else:
            replaced = {key[:2] for key in self.expected()}
            self.stored = {
                key: each for key, each in self.stored.items() if self.options.merges and key[:2] not in replaced
            }

    def run(self):
        ended = command(f"submit {self.options}")
        print(ended.out, ended.err)
        assert ended.code == 0
        self.check()

    def expected(self):
        options, rows = self.options, {}
        for name, color in self.colors.items():
            if name.endswith("png"):
                frames = [] if options.is_manifest and options.frame_step > 1 else [None]
            else:
                frames = [] if options.is_manifest and options.frame_step == 1 else range(0, FRAMES, options.frame_step)
            rows |= {(name, options.model, frame): color for frame in frames if name[0] == options.folder}
        return rows

    def check(self):
        rows, expected = read_output("out").to_pylist(), self.expected()
        found = {key_of(row): color_of(row) for row in rows}
        assert len(found) == len(rows)
        if self.options.merges:
            replaced = {key[:2] for key in expected}
            assert {key: each for key, each in found.items() if key[:2] in replaced} == expected
            assert all(found.get(key) == each for key, each in self.stored.items() if key[:2] not in replaced)
        else:
            assert found == expected
            assert not self.options.draws or all(row["annotated"] for row in rows if row["item"])
        self.stored = found
        self.check_files(rows)

    def check_files(self, rows):
        assert all(map(os.path.exists, (*OWN_FILES, f"out/results.{self.options.form}")))
        named = [Path(row["label_map"]).name for row in rows if row["label_map"]]
        assert sorted(path.name for path in Path("out/label_maps").iterdir()) == sorted([*named, "mine.png"])
        assert all(Path("out", row["annotated"]).exists() for row in rows if row.get("annotated"))
        if Path("out/results.parquet").exists():
            assert read_output("out/results.parquet").to_pylist() == rows
        if Path("out/results.csv").exists():
            table = csv.DictReader(Path("out/results.csv").read_text("utf-8-sig").splitlines())
            best = [
                (row.get("item") or row["video"], row["category"]) for row in table if row.get("rank", "") in ("", "1")
            ]
            assert best == [(row["item"] or row["video"], color_of(row)) for row in rows]


def key_of(row):
    return "/".join((row["item"] or row["video"]).split("/")[-2:]), row["model_name"], row["frame"]


def color_of(row):
    if not row["label_map"]:
        return row["categories"][0]
    with Image.open(Path("out", row["label_map"])) as image:
        return CHANNELS[np.unique(image).item()]


@pytest.mark.parametrize("seed", SEEDS)
def test_a_folder_has_what_its_last_run_promises(client, seed):
    history = History(seed)
    steps = {
        history.run: 3,
        history.interrupt: 3,
        history.change_an_option: 3,
        history.add_or_edit: 2,
        history.remove: 1,
    }
    for step in [*history.rng.choices(list(steps), list(steps.values()), k=STEPS), history.run]:
        print(step.__name__, history.options)
        step()
