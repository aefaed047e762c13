"""Results as training datasets: their files, their class numbers, and what repeated runs keep."""

import io
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml
from PIL import Image
from pycocotools.coco import COCO
from tests.support import onnx_graphs as graphs
from tests.support.runs import CLASSIFIER, DETECTOR, SEGMENTER, command, save_video
from typer import BadParameter

from zoofleet import OnnxRecipe, errors, submit, write_dataset
from zoofleet._runs.datasets import writer
from zoofleet.evaluation import evaluate, open_dataset

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),  # pycocotools under numpy 2
]

MASKS, POSES, SWAPPED = "onnx_detector@masks", "onnx_detector@poses", "onnx_detector@swapped"
RED, GREEN = (32, 16, 96, 48), (128, 32, 224, 96)


@pytest.fixture(scope="module", autouse=True)
def models(fleet, tmp_path_factory):
    path = tmp_path_factory.mktemp("models") / "model.onnx"
    for name, data, recipe, more in (
        (MASKS, graphs.yolo(masks=True), OnnxRecipe("yolo"), {}),
        (
            POSES,
            graphs.yolo(pose=True),
            OnnxRecipe("yolo", keypoint_shape=(2, 3)),
            {"keypoint_names": ["left", "right"]},
        ),
        (SWAPPED, graphs.yolo(), OnnxRecipe("yolo"), {"categories": graphs.COLORS[::-1]}),
    ):
        path.write_bytes(data)
        fleet.add_weights(name, path, onnx=recipe, preprocessing=graphs.SQUASH, **{"categories": graphs.COLORS} | more)


def save(name, *, turned=False, **boxes):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    image, exif = Image.open(io.BytesIO(graphs.picture((256, 128), **boxes))), Image.Exif()
    exif[0x0112] = 6 if turned else 1
    (image.rotate(90, expand=True) if turned else image).save(name, exif=exif, quality=100, subsampling=0)


@pytest.fixture
def photos(client):
    save("photos/both.png", red=RED, green=GREEN)
    save("photos/both.jpg", green=GREEN)
    save("photos/none.png")
    save("photos/images/sub é/turned.jpg", turned=True, red=RED)
    save("photos/scan.tif", green=GREEN)
    return client


def files(folder):
    paths = (path.relative_to(folder) for path in Path(folder).rglob("*") if path.is_file())
    return {path.as_posix() for path in paths if not path.name.startswith(".")} - {"results.jsonl"}


def contents(folder):
    return {name: Path(folder, name).read_bytes() for name in files(folder) if not name.startswith("label_maps/")}


def numbers(path):
    return [list(map(float, line.split())) for line in Path(path).read_text().splitlines()]


@pytest.mark.parametrize(
    ("model", "form", "metric"),
    [
        *(
            (model, form, metric)
            for model, metric in ((DETECTOR, "box_AP"), (MASKS, "mask_AP"), (POSES, "keypoint_AP"))
            for form in ("yolo", "coco-dataset")
        ),
        (SEGMENTER, "label-maps", "miou"),
    ],
)
def test_a_model_is_right_on_its_own_dataset_from_every_route(photos, model, form, metric):
    run = submit("photos", model, "dataset", output_format=form)
    evaluation = evaluate(photos, open_dataset(model, "dataset", client=photos))
    assert evaluation.item_count == 5 and not evaluation.failures and evaluation.metrics[metric] > 0.97
    submit("photos", model, "t.parquet")
    submit("photos", model, "delta", output_format="delta")
    for number, source in enumerate((run.jobs[0].name, "dataset", "t.parquet", "delta")):
        assert command(f"jobs results {source} --out copy{number} --output-format {form}").code == 0
        assert contents(f"copy{number}") == contents("dataset"), source


def test_files_mirror_the_inputs_and_rotated_photos_line_up(photos):
    submit("photos", DETECTOR, "dataset", output_format="yolo")
    images = ["both.jpg", "both_png.png", "none.png", "scan.png", "sub é/turned.jpg"]
    labels = [f"labels/{name[:-4]}.txt" for name in images]
    assert files("dataset") == {"data.yaml", *labels, *(f"images/{name}" for name in images)}
    assert Path("dataset/images/both.jpg").read_bytes() == Path("photos/both.jpg").read_bytes()
    assert numbers("dataset/labels/none.txt") == []
    assert numbers("dataset/labels/sub é/turned.txt") == [pytest.approx([0, 0.25, 0.25, 0.25, 0.25], abs=0.02)]
    with Image.open("dataset/images/sub é/turned.jpg") as image:
        assert image.size == (256, 128) and not image.getexif() and image.getpixel((64, 32))[0] > 250
    assert submit(".", DETECTOR, "other").result_count == 5, "the dataset's copies are no inputs"


def test_class_numbers_come_from_the_model(client):
    save("first/a.png", green=GREEN)
    save("second/a.png", red=RED)
    for batch, label in (("first", 1), ("second", 0)):
        submit(batch, POSES, f"{batch}-yolo", output_format="yolo")
        settings = yaml.safe_load(Path(f"{batch}-yolo/data.yaml").read_text())
        assert settings["names"] == {0: "red", 1: "green"} and numbers(f"{batch}-yolo/labels/a.txt")[0][0] == label
        assert (settings["kpt_shape"], settings["flip_idx"]) == ([2, 3], [1, 0])
        coco = COCO(
            write_dataset(f"{batch}-yolo", f"{batch}-coco", "coco-dataset")
            / "annotations/person_keypoints_default.json"
        )
        assert [(each["id"], each["name"], each["keypoints"]) for each in coco.cats.values()] == [
            (1, "red", ["left", "right"]),
            (2, "green", ["left", "right"]),
        ]
        assert coco.anns[1]["category_id"] == label + 1 and coco.anns[1]["keypoints"][2::3] == [2, 2]


def test_subfolders_become_splits(client):
    save("photos/train/a.png", red=RED)
    save("photos/valid/images/a.png", green=GREEN)
    assert "both training and validation" not in command(f"submit photos -m {DETECTOR} -o d --output-format yolo").err
    settings = yaml.safe_load(Path("d/data.yaml").read_text())
    assert (settings["train"], settings["val"]) == ("images/train", "images/valid")
    assert files("d/labels") == {"train/a.txt", "valid/a.txt"}


def test_a_repeated_run_removes_stale_files_and_keeps_corrections(photos):
    line = f"submit photos -m {DETECTOR} --out dataset --output-format yolo"
    command(line)
    before = contents("dataset")
    assert "Kept" not in command(line).err and contents("dataset") == before
    Path("dataset/labels/both.txt").write_text("")
    Path("dataset/labels/none.txt").write_text("1 0.5 0.5 0.1 0.1\n")
    Path("photos/none.png").unlink()
    shutil.rmtree("photos/images")
    save("photos/scan.tif", red=RED)
    done = command(line)
    assert "Kept your own labels of 2 images" in done.err and "Removed 1 image" in done.err
    assert (
        files("dataset") == {name for name in before if "turned" not in name}
        and not Path("dataset/images/sub é").exists()
    )
    assert numbers("dataset/labels/both.txt") == [] and numbers("dataset/labels/none.txt") == [[1, 0.5, 0.5, 0.1, 0.1]]
    assert numbers("dataset/labels/scan.txt")[0][0] == 0
    Path("dataset/labels/both.txt").unlink()
    command(line)
    assert contents("dataset")["labels/both.txt"] == before["labels/both.txt"]


def test_another_photo_never_gets_a_corrected_label(client):
    save("inbox/1.png", red=RED)
    submit("inbox", DETECTOR, "dataset", output_format="yolo")
    Path("dataset/labels/1.txt").write_text("0 0.2 0.2 0.2 0.2\n")
    first = Path("inbox/1.png").read_bytes()
    Path("inbox").rename("moved")
    submit("moved", DETECTOR, "dataset", output_format="yolo")
    assert files("dataset/images") == {"1.png"}
    save("moved/1.png", green=GREEN)
    submit("moved", DETECTOR, "dataset", output_format="yolo")
    assert Path("dataset/images/1.png").read_bytes() == first and numbers("dataset/labels/1.txt") == [[0, *[0.2] * 4]]
    assert numbers("dataset/labels/1_png.txt")[0][0] == 1


def test_batches_add_up_and_the_only_copy_of_an_image_is_not_deleted(client):
    for day, color in (("monday", {"red": RED}), ("tuesday", {"green": GREEN})):
        save(f"{day}/1.png", **color)
        submit(day, DETECTOR, "dataset", output_format="yolo", skip_done="dataset")
        shutil.rmtree(day)
    assert files("dataset/labels") == {"1.txt", "tuesday/1.txt"}
    save("wednesday/2.png")
    submit("wednesday", DETECTOR, "dataset", output_format="yolo")
    assert files("dataset/images") == {"2.png"} and files("dataset/backup/images") == {"1.png", "tuesday/1.png"}


def test_further_batches_keep_the_splits_the_deletions_and_another_models_labels(client, tmp_path):
    (tmp_path / "same.onnx").write_bytes(graphs.yolo())
    options = {"onnx": OnnxRecipe("yolo"), "preprocessing": graphs.SQUASH, "categories": graphs.COLORS}
    other = client.add_weights("onnx_detector@same", tmp_path / "same.onnx", **options).model
    for name in ("a/train/1", "a/train/deleted", "a/val/1", "b/train/1", "b/valid/1", "c/1"):
        save(f"{name}.png", red=RED)
    for batch, model in (("a", DETECTOR), ("b", other), ("c", DETECTOR)):
        printed = command(f"submit {batch} -m {model} -o d --output-format yolo --skip-done d").err
        Path("d/images/train/deleted.png").unlink(missing_ok=True)
    assert "not copied again: train/deleted.png" in printed and "are added to train" in printed
    assert files("d/labels") == {"train/1.txt", "val/1.txt", "train/b/1.txt", "valid/b/1.txt", "train/c/1.txt"}
    settings = yaml.safe_load(Path("d/data.yaml").read_text())
    assert (settings["train"], settings["val"]) == ("images/train", ["images/val", "images/valid"])


def test_a_conversion_says_that_it_lacks_the_users_corrections(photos):
    submit("photos", DETECTOR, "dataset", output_format="yolo")
    submit("photos", DETECTOR, "t.csv")
    for source, edited in (("dataset", "dataset/labels/both.txt"), ("t.csv", "t.csv")):
        line = f"jobs results {source} --out coco --output-format coco-dataset"
        assert "without your" not in command(line).err
        Path(edited).write_text("".join(Path(edited).read_text().splitlines(keepends=True)[:-1]))
        assert "without your" in command(line).err


def test_the_class_list_of_labelimg_is_respected(client):
    save("dataset/images/train/a.png", red=RED)
    Path("dataset/labels/train").mkdir(parents=True)
    Path("dataset/labels/train/classes.txt").write_text("green\nred\n")
    with pytest.raises(errors.UsageError, match=r"classes\.txt numbers their classes as green, red"):
        submit("dataset/images", DETECTOR, "dataset", output_format="yolo")
    assert submit("dataset/images", SWAPPED, "dataset", output_format="yolo").result_count == 1


def test_a_corrected_coco_file_only_gains_images(client):
    save("photos/a.png", red=RED)
    submit("photos", DETECTOR, "dataset", output_format="coco-dataset")
    path = Path("dataset/annotations/instances_default.json")
    edited = json.loads(path.read_text())
    edited["categories"], edited["annotations"][0]["category_id"] = (
        [{"id": 1, "name": "green"}, {"id": 2, "name": "mine"}],
        2,
    )
    path.write_text(json.dumps(edited))
    save("photos/b.png", red=RED, green=GREEN)
    for _ in range(2):
        submit("photos", DETECTOR, "dataset", output_format="coco-dataset")
        coco = COCO(path)
        found = [
            (coco.imgs[each["image_id"]]["file_name"], coco.cats[each["category_id"]]["name"])
            for each in coco.anns.values()
        ]
        assert sorted(found) == [("a.png", "mine"), ("b.png", "green"), ("b.png", "red")]


def test_images_are_labelled_in_place_beside_the_users_labels(client):
    save("dataset/images/train/a.png", red=RED)
    save("dataset/images/val/b.png", green=GREEN)
    save("dataset/images/val/c.png", green=GREEN)
    Path("dataset/labels/val").mkdir(parents=True)
    Path("dataset/labels/val/c.txt").write_text("2 0.5 0.5 1 1\n")
    Path("dataset/data.yaml").write_text(own := "train: images/train\nval: images/val\nnames: [red, green, mine]\n")
    for split in ("train", "val"):
        submit(f"dataset/images/{split}", DETECTOR, "dataset", output_format="yolo")
    assert (
        files("dataset/images") == {"train/a.png", "val/b.png", "val/c.png"}
        and Path("dataset/data.yaml").read_text() == own
    )
    assert [numbers(f"dataset/labels/{name}.txt")[0][0] for name in ("train/a", "val/b", "val/c")] == [0, 1, 2]
    for model, problem in (
        (SWAPPED, "numbers their classes as red, green, mine"),
        (MASKS, "masks or keypoints differ"),
    ):
        with pytest.raises(errors.UsageError, match=problem):
            submit("dataset/images", model, "dataset", output_format="yolo")


def test_a_killed_run_leaves_nothing_that_counts_as_the_users(photos, monkeypatch):
    submit("photos", DETECTOR, "whole", output_format="yolo")
    for steps in range(1, 6):
        calls = iter(range(steps))
        with monkeypatch.context() as patch:
            real = writer.replace_file
            patch.setattr(writer, "replace_file", lambda *given, calls=calls, real=real: (real(*given), next(calls)))
            with pytest.raises(StopIteration):
                write_dataset("whole", f"killed{steps}", "yolo")
        write_dataset("whole", f"killed{steps}", "yolo")
        assert contents(f"killed{steps}") == contents("whole")


def test_stored_results_need_no_cluster_but_their_images(photos, monkeypatch):
    Path("photos/junk.png").write_bytes(b"junk")
    save_video(Path("photos/clip.mp4"), ["red"])
    submit("photos", DETECTOR, "t.csv")
    monkeypatch.setattr("zoofleet._runs.cluster.Cluster.reach", None)
    done = command("jobs results t.csv --out dataset --output-format yolo")
    assert done.code == 1 and "1 failed item" in done.err and "ffmpeg" in done.err and len(files("dataset/images")) == 5
    save("photos/none.png", red=RED)
    Path("photos/scan.tif").unlink()
    with pytest.raises(errors.FailedPreconditionError, match="lacks 2 images"):
        write_dataset("t.csv", "other", "yolo")
    assert len(files("other/images")) == len(files("other/labels")) == 3


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (
            f"submit photos -m {CLASSIFIER} --output-format yolo",
            "needs the results of a detector alone, not of a classifier",
        ),
        (f"submit photos -m {DETECTOR} -m {MASKS} --output-format yolo", "not of a detector and a detector"),
        (f"submit photos -m {SEGMENTER} --output-format yolo", "use --output-format label-maps"),
        (f"submit photos -m {DETECTOR} --output-format label-maps", "use --output-format yolo or coco-dataset"),
        (f"submit photos -m {DETECTOR} --output-format yolo --output-uri elsewhere", "needs a local --out folder"),
        (f"submit clip.mp4 -m {DETECTOR} --output-format yolo", "save a video's frames first"),
        (f"submit http://127.0.0.1:9/a.jpg -m {DETECTOR} --output-format yolo", "files on this machine"),
        (f"submit photos -m {DETECTOR} --out dataset --output-format coco-dataset", "has a dataset in the format yolo"),
        ("jobs results dataset --output-format yolo", "needs --out"),
        ("jobs results dataset --out other --output-format label-maps", "use --output-format yolo"),
    ],
)
def test_a_run_that_cannot_give_a_dataset_is_refused_before_any_work(photos, line, problem):
    save_video(Path("clip.mp4"), ["red"])
    submit("photos/none.png", DETECTOR, "dataset", output_format="yolo")
    before = len(list(photos.list_jobs()))
    with pytest.raises(BadParameter, match=problem):
        command(line)
    assert len(list(photos.list_jobs())) == before


def test_a_runs_own_label_maps_can_be_evaluated(photos):
    submit("photos", SEGMENTER, "out")
    evaluation = evaluate(photos, open_dataset(SEGMENTER, "photos", "out/label_maps", client=photos))
    assert evaluation.item_count == 5 and np.isclose(evaluation.metrics["miou"], 1)
