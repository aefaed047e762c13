"""A dataset's own validation split is scored, whether the command names its root or its folder of images."""

import json
import re

import pytest

from zoofleet.errors import InvalidArgumentError
from zoofleet.evaluation import open_dataset

DETECTOR, SEGMENTER, CLASSIFIER = (
    f"{name}@SHAPES_V1" for name in ("ssdlite320_mobilenet_v3_large", "lraspp_mobilenet_v3_large", "mobilenet_v3_small")
)
LINE, NAMES = "0 0.5 0.5 0.4 0.4\n", "names: [circle]\n"
BOX = "<xmin>30</xmin><ymin>25</ymin><xmax>50</xmax><ymax>40</ymax>"
XML = f"<annotation><object><name>circle</name><bndbox>{BOX}</bndbox></object></annotation>"


def each(*patterns, val="val"):
    """Files for the training images `a` and `b`, and the validation image `v.1`."""
    pairs = (("train", "a"), ("train", "b"), (val, "v.1"))
    return {
        pattern.format(split=split, name=name): {"txt": LINE, "xml": XML}.get(pattern[-3:], "")
        for pattern in patterns
        for split, name in pairs
    }


def coco(*names):
    images = [{"id": at, "file_name": f"{name}.jpg"} for at, name in enumerate(names)]
    box = {"image_id": 0, "category_id": 1, "bbox": [1, 1, 5, 5]}
    return json.dumps({"images": images, "categories": [{"id": 1, "name": "circle"}], "annotations": [box]})


FLAT, NESTED = (
    each("images/{name}.jpg", "labels/{name}.txt"),
    each("images/{split}/{name}.jpg", "labels/{split}/{name}.txt"),
)
LISTS = {"train.txt": "./images/a.jpg\n./images/b.jpg\n", "val.txt": "\ufeffC:\\data\\images\\v.1.jpg\r\n\r\n"}
ROBOFLOW = each("{split}/images/{name}.jpg", "{split}/labels/{name}.txt", val="valid")
VOC = each("JPEGImages/{name}.jpg", "Annotations/{name}.xml", "SegmentationClass/{name}.png")
VOC |= {
    f"ImageSets/{kind}/{name}.txt": text
    for kind in ("Main", "Segmentation")
    for name, text in (("train", "a\nb"), ("val", "v.1\n"))
}
YOLO_WAYS = [(".", None), (".", "."), ("images", "labels"), ("images", ".")]
YAML_WAYS = [*YOLO_WAYS, ("data.yaml", None), ("images", "data.yaml"), (".", "data.yaml")]
DATASETS = {
    "lists": (DETECTOR, FLAT | LISTS | {"data.yaml": "train: train.txt\nval: val.txt\n" + NAMES}, YAML_WAYS),
    "lists without YAML": (DETECTOR, FLAT | {f"autosplit_{name}": text for name, text in LISTS.items()}, YOLO_WAYS),
    "folders": (
        DETECTOR,
        NESTED | {"data.yaml": "path: /gone/d\ntrain: [images/train]\nval: images/val # 1\ntest:\n" + NAMES},
        YAML_WAYS,
    ),
    "folders without YAML": (DETECTOR, NESTED, YOLO_WAYS),
    "Roboflow": (
        DETECTOR,
        ROBOFLOW | {"data.yaml": "train: ../train/images\nval: ../valid/images\n" + NAMES},
        [(".", None), ("data.yaml", None)],
    ),
    "Roboflow VOC": (DETECTOR, each("{split}/{name}.jpg", "{split}/{name}.xml", val="valid"), [(".", None)]),
    "VOC": (DETECTOR, VOC, [(".", None), ("JPEGImages", "."), ("JPEGImages", "Annotations")]),
    "VOC label maps": (SEGMENTER, VOC, [(".", None), ("JPEGImages", "."), ("JPEGImages", "SegmentationClass")]),
    "ADE20K": (
        SEGMENTER,
        each("images/{split}/{name}.jpg", "annotations/{split}/{name}.png", val="validation"),
        [(".", None), ("images", "annotations")],
    ),
    "COCO": (
        DETECTOR,
        each("{split}2017/{name}.jpg")
        | {
            "annotations/instances_train2017.json": coco("a", "b"),
            "annotations/instances_val2017.json": coco("v.1"),
            "annotations/captions_val2017.json": "{}",
        },
        [(".", None), (".", "annotations")],
    ),
    "classes": (CLASSIFIER, each("{split}/circle/{name}.jpg"), [(".", None)]),
}


def opened(root, model, files, images, annotations=None, **options):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, encoding="utf-8")
    return open_dataset(model, root / images, annotations and root / annotations, **options)


def stems(dataset):
    return [sample.media.stem for sample in dataset.samples]


@pytest.mark.parametrize("name", DATASETS)
def test_the_validation_split_is_the_default(tmp_path, name):
    model, files, ways = DATASETS[name]
    for way in ways:
        dataset = opened(tmp_path, model, files, *way)
        assert stems(dataset) == ["v.1"] and dataset.split.startswith("val"), way
        assert dataset.notes[0].startswith("Scored the split 'val")
        assert stems(opened(tmp_path, model, {}, *way, split="train")) == ["a", "b"]
        if name not in ("COCO", "classes"):
            assert sorted(stems(opened(tmp_path, model, {}, *way, split="all"))) == ["a", "b", "v.1"]
        with pytest.raises(InvalidArgumentError, match=r"no split 'dev'; accepted: train\d*, val\w*, all"):
            opened(tmp_path, model, {}, *way, split="dev")


def test_images_outside_the_split_and_missing_ones_are_named(tmp_path):
    _, files, _ = DATASETS["folders"]
    dataset = opened(tmp_path, DETECTOR, files, "images/train", "data.yaml")
    assert stems(dataset) == ["a", "b"] and "none belongs to the split 'val'" in dataset.notes[0]
    with pytest.raises(InvalidArgumentError, match="no annotated image"):
        opened(tmp_path, DETECTOR, {}, "images/train", "data.yaml", split="val")
    files = {"data.yaml": "val: [images/val, images/gone]\n" + NAMES}
    assert "images/gone" in opened(tmp_path, DETECTOR, files, ".").notes[1]
    with pytest.raises(InvalidArgumentError, match="its own class folders"):
        opened(tmp_path / "classes", *DATASETS["classes"][:2], ".", split="all")
    dataset = opened(tmp_path / "voc", DETECTOR, VOC | {"ImageSets/Main/val.txt": "v.1\ngone"}, ".")
    assert "1 of 3 images" in dataset.notes[0] and "missing or not annotated: 1" in dataset.notes[1]


def test_a_coco_file_decides_which_images_are_scored(tmp_path):
    files = DATASETS["COCO"][1] | {"val.json": coco("train2017/a", "val2017/v.1")}
    assert stems(opened(tmp_path, DETECTOR, files, ".", "annotations/instances_train2017.json")) == ["a", "b"]
    assert stems(opened(tmp_path, DETECTOR, files, ".", "val.json")) == ["a", "v.1"]


def test_voc_boxes_that_may_be_sizes_are_named(tmp_path):
    files = {"images/a.jpg": "", "xml/a.xml": XML.replace("50", "20").replace("40", "15")}
    assert "may be a size" in opened(tmp_path, DETECTOR, files, "images", "xml").notes[0]


@pytest.mark.parametrize("name", DATASETS)
def test_trainval_is_a_training_split(tmp_path, name):
    def renamed(text):
        return re.sub(r"val(idation|id)?", "test", text.replace("test:\n", "")).replace("train", "trainval")

    model, files, ways = DATASETS[name]
    for way in ways:
        dataset = opened(tmp_path, model, {renamed(path): renamed(text) for path, text in files.items()}, *way)
        assert stems(dataset) == ["v.1"] and dataset.split.startswith("test"), way
        assert [split.removesuffix("2017") for split in dataset.splits] == ["test", "trainval"]


@pytest.mark.parametrize(("train", "other"), [("train_val", "Test"), ("seg_train", "seg_test"), ("train", "dev")])
def test_splits_may_have_other_names(tmp_path, train, other):
    dataset = opened(tmp_path, CLASSIFIER, {f"{train}/circle/a.jpg": "", f"{other}/circle/v.jpg": ""}, ".")
    assert (stems(dataset), dataset.split, set(dataset.splits)) == (["v"], other, {train, other})


def test_training_images_are_never_scored_silently(tmp_path):
    files = each("images/{split}/{name}.jpg", "labels/{split}/{name}.txt", val="rest")
    dataset = opened(tmp_path, DETECTOR, files, ".")
    assert (dataset.split, dataset.splits) == ("", ("train",)) and "including the training split" in dataset.notes[0]


def test_a_split_that_is_declared_twice_is_refused(tmp_path):
    with pytest.raises(InvalidArgumentError, match="'val' appears twice"):
        opened(tmp_path, DETECTOR, NESTED | {"data.yaml": "val: images/val\nval: images/train\n" + NAMES}, ".")
