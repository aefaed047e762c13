"""Random histories of one `--out` folder. After each exit code 0, it holds what the manual promises.

A user also edits, renames and copies the output, and no edit may ever be lost.

`ZOOFLEET_FOLDER_SEEDS` sets the number of histories.
"""

import csv
import os
import random
import shutil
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
STEPS, FRAMES = 40, 4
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
        self.edits = []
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

    def edit_a_file(self):
        """Change one of the output's files so that it stays readable, as a spreadsheet or an image editor would."""
        lines = Path("out/results.jsonl").read_bytes() if Path("out/results.jsonl").exists() else b""
        paths = sorted(Path("out").glob(self.rng.choice(["results.jsonl", "results.csv", "[al]*/*.png", "a*/*.jpg"])))
        # A file that no result names may be the unfinished one of a killed run.
        if paths := [path for path in paths if path.stem == "results" or path.name.encode() in lines]:
            path, mark = self.rng.choice(paths), f"edit {self.rng.random()}".encode()
            old = path.read_bytes()
            new = old.replace(b"}\n", b',"note":"%s"}\n' % mark, 1) if path.suffix == ".jsonl" else old + mark
            if new != old:
                path.write_bytes(new)
                self.edits = [*(edit for edit in self.edits if edit != old), new]

    def rename_the_table(self):
        if Path("out/results.csv").exists():
            Path("out/results.csv").rename(f"out/mine-{self.rng.random()}.csv")

    def copy_the_folder(self):
        """Continue with a copy, whose files all have new modification times."""
        shutil.copytree("out", "copy", copy_function=shutil.copyfile)
        shutil.rmtree("out")
        Path("copy").rename("out")

    def check_edits(self):
        contents = {path.read_bytes() for path in Path("out").rglob("*") if path.is_file()}
        assert [edit[-40:] for edit in self.edits if edit not in contents] == []
        assert self.edits or not [*Path("out").glob("*backup*")]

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
            table = read_output("out/results.parquet").to_pylist()  # only the table has videos among the images
            assert sorted(table, key=str) == sorted(rows, key=str)
        if Path("out/results.csv").exists() and (self.options.form == "csv" or not self.has_edited_table()):
            table = csv.DictReader(Path("out/results.csv").read_text("utf-8-sig").splitlines())
            best = [
                (row.get("item") or row["video"], row["category"]) for row in table if row.get("rank", "") in ("", "1")
            ]
            assert sorted(best) == sorted((row["item"] or row["video"], color_of(row)) for row in rows)

    def has_edited_table(self):
        return Path("out/results.csv").read_bytes() in self.edits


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
        history.edit_a_file: 3 * (seed > 0),  # without edits, there must be no backups
        history.rename_the_table: 0.5,
        history.copy_the_folder: 1,
    }
    for step in [*history.rng.choices(list(steps), list(steps.values()), k=STEPS), history.run]:
        print(step.__name__, history.options)
        step()
        history.check_edits()
