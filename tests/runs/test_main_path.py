"""The main jobs, from the command to its files, on a real cluster. The answers follow from the drawn inputs."""

import csv
import hashlib
import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import av
import duckdb
import numpy as np
import pytest
from deltalake import DeltaTable
from demo import world
from PIL import ExifTags, Image, ImageDraw
from tests.support import onnx_graphs as graphs
from tests.support.file_site import file_site
from tests.support.runs import CLASSIFIER, DETECTOR, SEGMENTER, WINDOW, command, fleet_in
from tests.support.waiting import block_until

import zoofleet
from zoofleet import OnnxRecipe, Preprocessing

pytestmark = pytest.mark.cluster

LETTERBOXED = "onnx_detector@letterboxed"
OUTPUTS = {
    "folder": "--out out",
    "jsonl-parts": "--output-uri out --output-format jsonl",
    "parquet-parts": "--output-uri out --output-format parquet",
    "delta": "--out out --output-format delta",
}


def quick(*values):
    """Return a case that is in the quick suite. Each output and each way to give inputs has one."""
    return pytest.param(*values, marks=pytest.mark.quick)


@pytest.fixture(scope="module")
def fleet(redis_installed, tmp_path_factory):
    """A cluster whose parts are so small that a hundred results fill several."""
    small = ("--output-part-bytes", "4KiB", "--max-tenant-running", "48")
    with fleet_in(tmp_path_factory.mktemp("fleet"), scheduler_settings=small) as client:
        yield client


@pytest.fixture(scope="module", autouse=True)
def letterboxed(fleet, tmp_path_factory):
    (path := tmp_path_factory.mktemp("model") / "yolo.onnx").write_bytes(graphs.yolo())
    fleet.add_weights(
        LETTERBOXED, path, onnx=OnnxRecipe("yolo"), preprocessing=graphs.LETTERBOX, categories=graphs.COLORS
    )


def stored_rows(output):
    """Read an output without Zoofleet."""
    if output == "delta":
        return DeltaTable("out").to_pyarrow_table(engine="datafusion").to_pylist()
    if output == "parquet-parts":
        found = duckdb.sql("select * from 'out/part-*.parquet'")
        return [dict(zip(found.columns, row, strict=True)) for row in found.fetchall()]
    files = Path("out").glob("results.jsonl" if output == "folder" else "part-*.jsonl")
    return [json.loads(line) for file in files for line in file.read_text().splitlines()]


def csv_rows(path):
    with Path(path).open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file))


def succeeds(line):
    ended = command(line)
    assert ended.code == 0, ended.out + ended.err


def assert_parts_are_listed():
    manifest = json.loads(Path("out/manifest.json").read_text())
    digests = {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in Path("out").glob("part-*")}
    assert {part["name"]: part["sha256"] for part in manifest["parts"]} == digests
    rows = stored_rows(f"{manifest['format'].lower()}-parts")
    errors = [row for row in rows if row.get("error")]
    assert (manifest["result_count"], manifest["error_count"]) == (len(rows), len(errors))


def save_photos(count):
    """Draw wide and tall photos, and one that a camera has stored sideways. Return their boxes by name and color."""
    Path("in/more").mkdir(parents=True)
    truth = {}
    for number in range(count):
        x, y = 8 * (number % 6), 8 * (number // 6 % 7)
        boxes = {"red": (x, y, x + 24, y + 16)} | ({"green": (76, 70, 92, 90)} if number % 3 else {})
        path = Path("in/more" if number % 2 else "in", f"{number}.png")
        path.write_bytes(graphs.picture((128, 96) if number % 2 else (96, 128), **boxes))
        truth[path.name] = boxes
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    with Image.open("in/0.png") as image:
        image.transpose(Image.Transpose.ROTATE_90).save("in/phone.JPG", exif=exif, quality=98, subsampling=0)
    Path("in/empty.png").write_bytes(graphs.picture())
    return truth | {"phone.JPG": truth["0.png"], "empty.png": {}}


def assert_detections(rows, truth):
    assert sorted(Path(row["item"]).name for row in rows) == sorted(truth)
    for row in rows:
        boxes = truth[Path(row["item"]).name]
        assert sorted(row["categories"]) == sorted(boxes)
        assert [graphs.COLORS[label] for label in row["labels"]] == row["categories"]
        assert row["scores"] == pytest.approx([0.9] * len(boxes))
        for color, box in zip(row["categories"], row["boxes"], strict=True):
            assert list(box) == pytest.approx(boxes[color], abs=0.5)


@pytest.mark.parametrize(
    ("output", "given"),
    [
        *(quick(output, "in") for output in ("folder", "jsonl-parts", "delta")),
        quick("parquet-parts", "--manifest in"),
        ("parquet-parts", "in"),
        *((output, "--manifest in") for output in ("folder", "jsonl-parts", "delta")),
    ],
)
def test_each_photo_gets_its_boxes_or_its_error_also_after_changes(client, output, given):
    truth = save_photos(WINDOW + 4)
    broken = ["broken-1.png", "broken-2.png", "broken-3.png"]
    for name in broken:
        Path("in", name).write_bytes(graphs.picture()[:50])

    def run(result_count, options=""):
        ended = command(f"submit {given} -m {LETTERBOXED} {OUTPUTS[output]} {options} --json")
        summary, rows = json.loads(ended.out), stored_rows(output)
        assert (ended.code, summary["result_count"], summary["error_count"]) == (1, result_count, len(broken))
        assert next(iter(client.list_jobs())).error_count == len(broken)
        assert sorted(Path(row["item"]).name for row in rows if row.get("error")) == sorted(broken)
        assert_detections([row for row in rows if not row.get("error")], truth)
        pictures = [row["annotated"] for row in rows if row.get("annotated")]
        assert len(set(pictures)) == len(pictures)
        if output.endswith("parts"):
            assert_parts_are_listed()

    run(len(truth) + len(broken))

    # Edit a photo, damage another, and add one whose name differs only in its suffix.
    shutil.copy("in/4.png", "in/2.png")
    shutil.copy("in/broken-1.png", "in/6.png")
    shutil.copy("in/phone.JPG", "in/8.jpg")
    truth |= {"2.png": truth["4.png"], "8.jpg": truth["phone.JPG"]}
    del truth["6.png"]
    broken.append("6.png")
    run(2 + len(broken), "--skip-done out" if output == "folder" else "")


@pytest.mark.parametrize(
    ("output", "given"), [("folder", ""), ("parquet-parts", "--manifest"), quick("delta", "--manifest")]
)
def test_a_growing_list_keeps_its_ids_columns_and_both_answers(client, output, given):
    def box_of(number):
        x, y = 2 * (number % 20), 2 * (number // 20)
        return x, y, x + 16, y + 20

    def run(count, new_count):
        lines = ["item_id,path,shelf"]
        for number in range(count):
            path = Path(f"day-{number // 7}", f"{number % 7}.png").absolute()  # the folders have the same names
            if not path.exists():
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(graphs.picture((64, 64), **{graphs.COLORS[number % 2]: box_of(number)}))
            lines.append(f"photo-{number},{path},shelf-{number}")
        Path("list.csv").write_text("\n".join(lines))
        options = "--skip-done out --no-annotate" if output == "folder" else ""
        models = f"-m {DETECTOR} -m {CLASSIFIER}"
        ended = command(f"submit {given} list.csv {models} --column shelf {OUTPUTS[output]} {options} --json")
        summary = json.loads(ended.out)
        assert (ended.code, 0 if summary["repeated"] else summary["result_count"]) == (0, 2 * new_count)
        rows = stored_rows(output)
        assert len(rows) == len({(row["item"], row["task"]) for row in rows}) == 2 * count
        for row in rows:
            number = int(row["item"].removeprefix("photo-"))
            assert (row["shelf"], row["categories"][0]) == (f"shelf-{number}", graphs.COLORS[number % 2])
            if row["task"] == "detect":
                assert list(map(tuple, row["boxes"])) == [box_of(number)]
        assert len(zoofleet.read_output("out")) == len(rows)
        if output.endswith("parts"):
            assert_parts_are_listed()

    run(130, new_count=130)
    run(170, new_count=40)
    run(170, new_count=0)


@pytest.mark.quick
def test_the_photos_of_a_batch_do_not_suppress_each_others_boxes(client):
    truth = {f"{number:02}.png": {graphs.COLORS[number % 2]: (8, 8, 40, 40)} for number in range(24)}
    for name, boxes in truth.items():
        Path(name).write_bytes(graphs.picture((64, 64), **boxes))
    succeeds(f"submit *.png -m {DETECTOR} --no-annotate --out out")
    assert_detections(stored_rows("folder"), truth)


@pytest.mark.quick
def test_a_csv_file_has_the_objects_that_were_asked_for(client):
    truth = save_photos(4)
    succeeds(f"submit in -m {LETTERBOXED} --category green --out boxes.csv")
    rows = csv_rows("boxes.csv")
    assert sorted(Path(row["item"]).name for row in rows) == sorted(truth)
    boxes = {row["item"]: tuple(float(row[key]) for key in ("x0", "y0", "x1", "y1")) for row in rows if row["category"]}
    assert boxes == {"in/more/1.png": truth["1.png"]["green"], "in/2.png": truth["2.png"]["green"]}
    succeeds(f"submit in -m {LETTERBOXED} --score-threshold 0.95 --out boxes.csv")
    assert [row["category"] for row in csv_rows("boxes.csv")] == [""] * len(truth)


@pytest.mark.quick
def test_a_classifier_gets_normalized_pixels_and_returns_its_best_classes(client):
    mean, std, colors = (0.1, 0.2, 0.3), (0.9, 0.8, 0.7), {"b.png": (30, 160, 150), "a.png": (120, 100, 20)}
    Path("model.onnx").write_bytes(graphs.classifier())
    recipe, steps = OnnxRecipe(outputs="logits"), Preprocessing(resize_mode="squash", mean=mean, std=std)
    model = "onnx_classifier@normalized"
    client.add_weights(model, "model.onnx", onnx=recipe, preprocessing=steps, categories=graphs.CHANNELS)
    for name, color in colors.items():
        Image.new("RGB", (40, 30), color).save(name)
    table = zoofleet.submit(list(colors), zoofleet.Classify(model, top_k=2), out="out", client=client).to_pandas()
    assert list(table["item"]) == ["b.png", "b.png", "a.png", "a.png"]
    assert list(table["category"]) == ["green", "blue", "red", "green"]
    weights = np.exp(10 * (np.array(list(colors.values())) / 255 - mean) / std)
    best = -np.sort(-weights / weights.sum(axis=1, keepdims=True))[:, :2]
    assert list(table["score"]) == pytest.approx(best.ravel(), abs=1e-4)


@pytest.mark.quick
def test_two_models_give_a_label_map_and_an_annotated_image(client):
    Path("a.png").write_bytes(graphs.picture((128, 64), "blue", red=(0, 0, 32, 64), green=(32, 0, 48, 64)))
    succeeds(f"submit a.png -m {SEGMENTER} -m {CLASSIFIER} --out out")
    classified, segmented = sorted(stored_rows("folder"), key=lambda row: row["task"])
    assert classified["categories"] == ["blue", "red", "green"]
    with Image.open(Path("out", segmented["label_map"])) as labels:
        assert np.asarray(labels).tolist() == [[0] * 32 + [1] * 16 + [2] * 80] * 64
    with Image.open(Path("out", segmented["annotated"])) as picture:
        assert picture.width >= 128


def save_street(path):
    """Write 29 s at 10 frames/s, which are empty until 23 s, so that the tracks span two segments of a job.

    Red passes the middle rightwards at 25 s, and green leftwards at 27 s.
    """
    with av.open(path, "w") as container:
        stream = container.add_stream("libx264", 10, {"g": "10", "crf": "5"}, width=256, height=128)
        for frame in range(-230, 60):
            image, red, green = Image.new("RGB", (256, 128)), 88 + 2 * frame, 208 - 2 * frame
            if frame >= 0:
                image.paste("red", (red - 16, 16, red + 16, 48))
                image.paste("lime", (green - 16, 72, green + 16, 104))
            container.mux(stream.encode(av.VideoFrame.from_image(image)))
        container.mux(stream.encode())


@pytest.mark.parametrize("interpolation", ["bilinear", "lanczos"])  # only Pillow has the second
def test_fast_label_maps_of_a_video_have_smooth_edges(client, interpolation):
    Path("model.onnx").write_bytes(graphs.segmenter("N, 3, 64, 64"))
    model, steps = f"onnx_segmenter@{interpolation}", replace(graphs.SQUASH, interpolation=interpolation)
    client.add_weights(model, "model.onnx", onnx=OnnxRecipe("label-map"), preprocessing=steps)
    image = Image.new("RGB", (1024, 512), "blue")
    ImageDraw.Draw(image).polygon([(0, 0), (1024, 0), (0, 512)], "red")
    with av.open("slope.mp4", "w") as container:
        stream = container.add_stream("libx264", 10, {"crf": "5"}, width=image.width, height=image.height)
        container.mux([*stream.encode(av.VideoFrame.from_image(image)), *stream.encode()])
    succeeds(f"submit slope.mp4 -m {model} --precision fast --out out")
    (path,) = Path("out/label_maps").iterdir()
    with Image.open(path) as labels:
        widths = (np.asarray(labels) == 0).sum(axis=1)
    assert list(widths[32:-32]) == pytest.approx(range(960, 64, -2), abs=4)


@pytest.mark.quick
def test_a_detector_of_the_zoo_gives_boxes_in_the_pixels_of_a_large_video(client):
    drawn = world.scene(5, count=(2, 2)).frame(0)
    with av.open("large.mp4", "w") as container:
        stream = container.add_stream("libx264", 10, {"crf": "5"}, width=1280, height=960)
        container.mux([*stream.encode(av.VideoFrame.from_ndarray(drawn.image, format="rgb24")), *stream.encode()])
    succeeds("submit large.mp4 -m ssdlite320_mobilenet_v3_large@SHAPES_V1 --out boxes.csv")
    found = sorted([float(row[key]) for key in ("x0", "y0", "x1", "y1")] for row in csv_rows("boxes.csv"))
    np.testing.assert_allclose(found, 4 * np.array(sorted(tuple(each.box) for each in drawn.instances)), atol=30)


@pytest.mark.quick
def test_a_classifier_of_the_zoo_gives_each_photo_its_own_probabilities(client):
    for category in range(6):
        Image.fromarray(world.portrait(5, category=category).frame(0).image).save(f"{category}.png")
    succeeds("submit *.png -m mobilenet_v3_small@SHAPES_V1 --top-k 8 --no-annotate --out out")
    rows = stored_rows("folder")
    assert [row["labels"][0] for row in rows] == list(range(6))
    assert [sum(row["scores"]) for row in rows] == pytest.approx([1] * 6, abs=1e-4)


REGIONS = "--line door=0.5,1,0.5,0 --line gate=0.6,0.6,0.6,0.9 --zone hall=0.45,0,0.7,0,0.7,0.5,0.45,0.5"


def assert_street_events(rows):
    events = [(row["name"], row["type"], row["category"]) for row in rows]
    assert sorted(events) == [
        *(("door", "in", "red"), ("door", "out", "green")),
        ("gate", "in", "green"),  # red passes beyond its end
        *(("hall", "enter", "red"), ("hall", "exit", "red")),
    ]
    by_type = {row["type"]: row for row in rows if row["name"] != "gate"}
    assert 25.0 <= float(by_type["in"]["pts"]) <= 25.6
    assert 27.0 <= float(by_type["out"]["pts"]) <= 27.6
    assert float(by_type["exit"]["dwell_seconds"]) == pytest.approx(3.2, abs=0.4)
    assert by_type["in"]["track_id"] == by_type["exit"]["track_id"] != by_type["out"]["track_id"]


@pytest.mark.parametrize("start", [quick("video"), "submit"])
def test_a_video_becomes_counts(client, start):
    save_street("street.mp4")
    succeeds(f"{start} street.mp4 -m {DETECTOR} {REGIONS} --out out")
    assert_street_events(csv_rows("out/events.csv"))
    counts = [row for row in csv_rows("out/counts.csv") if row["name"] == "door"]
    assert sorted((row["category"], row["in"], row["out"]) for row in counts) == [
        ("green", "0", "1"),
        ("red", "1", "0"),
    ]
    objects = sorted((row["category"], row["last_frame"]) for row in csv_rows("out/objects.csv"))
    assert objects == [("green", "289"), ("red", "289")]


@pytest.mark.quick
def test_a_table_has_each_sampled_frame_once(client):
    Path("in").mkdir()
    save_street("in/street.mp4")
    for _ in range(2):
        succeeds(f"submit --manifest in -m {DETECTOR} {REGIONS} --frames-per-second 5 {OUTPUTS['delta']}")
        rows = sorted(stored_rows("delta"), key=lambda row: row["frame"])
        assert [row["frame"] for row in rows] == list(range(0, 290, 2))
        assert [row["pts"] for row in rows] == pytest.approx([row["frame"] / 10 for row in rows])
        lefts = [row["boxes"][row["categories"].index("red")][0] for row in rows if row["boxes"]]
        assert lefts == pytest.approx(range(72, 192, 4), abs=2)
        assert_street_events(csv_rows("out.events.csv"))


def save_stairs(path, color):
    """Write 36 s at 10 frames/s of a tall object. Its lower edge passes y = 0.6 at 3 s, 9 s, 15 s and so on.

    It starts downwards, and is hidden for three frames around every third crossing. Its center stays above that line.
    """
    with av.open(path, "w") as container:
        stream = container.add_stream("libx264", 10, {"g": "25", "crf": "5"}, width=64, height=256)
        for frame in range(360):
            image, bottom = Image.new("RGB", (64, 256)), 199 - 3 * abs(frame % 120 - 60) // 2
            if abs(frame % 180 - 150) > 1:
                image.paste(color, (20, bottom - 96, 44, bottom))
            container.mux(stream.encode(av.VideoFrame.from_image(image)))
        container.mux(stream.encode())


def replace_worker(client):
    client.worker.kill()
    client.worker = client.start_worker()


@pytest.mark.parametrize(("output", "given"), [quick("folder", "in"), ("delta", "--manifest in")])
def test_two_videos_are_counted_apart_although_a_worker_is_killed(client, output, given):
    Path("in").mkdir()
    save_stairs("in/red.mp4", "red")
    save_stairs("in/green.mp4", "lime")
    earlier = {job.name for job in client.list_jobs()}

    def kill_at_the_first_results():
        block_until(lambda: any(job.result_count for job in client.list_jobs() if job.name not in earlier), "no result")
        replace_worker(client)

    with ThreadPoolExecutor() as pool:
        killed = pool.submit(kill_at_the_first_results)
        succeeds(f"submit {given} -m {DETECTOR} --line step=0,0.6,1,0.6 {OUTPUTS[output]}")
        killed.result()

    prefix = "out/" if output == "folder" else "out."
    tables = [stored_rows(output), *(csv_rows(f"{prefix}{name}.csv") for name in ("events", "counts", "objects"))]
    for color in graphs.COLORS:
        frames, events, counts, objects = ([row for row in rows if Path(row["video"]).stem == color] for rows in tables)
        assert sorted(row["frame"] for row in frames) == list(range(360))
        assert [row["type"] for row in events] == ["in", "out"] * 3
        assert [float(row["pts"]) for row in events] == pytest.approx([3.5 + 6 * turn for turn in range(6)], abs=0.7)
        assert [(row["category"], row["in"], row["out"]) for row in counts] == [(color, "3", "3")]
        assert [(row["category"], row["last_frame"]) for row in objects] == [(color, "359")]
        last = max(frames, key=lambda row: row["frame"])
        assert [(line["in_count"], line["out_count"]) for line in last.get("results", [last])[0]["lines"]] == [(3, 3)]


@pytest.mark.parametrize("output", ["folder", quick("parquet-parts"), "delta"])
def test_a_killed_worker_loses_and_repeats_no_result(client, output):
    truth, doomed = save_photos(2 * WINDOW + 4), [client.worker]

    class Files(dict):
        """Kills the worker while it waits for one of the photos."""

        def __getitem__(self, path):
            if path == "/60.png" and doomed:
                doomed.clear()
                replace_worker(client)
            return super().__getitem__(path)

    with file_site() as site:
        site.files = Files({f"/{path.name}": path.read_bytes() for path in Path("in").rglob("*.*")})
        Path("urls.txt").write_text("".join(f"{site.url}/{name}\n" for name in truth))
        given = "--manifest urls.txt" if output == "parquet-parts" else "urls.txt"
        succeeds(f"submit {given} -m {LETTERBOXED} {OUTPUTS[output]}")
    assert not doomed
    job = next(iter(client.list_jobs()))
    assert (job.result_count, job.error_count) == (len(truth), 0)
    assert_detections(stored_rows(output), truth)
