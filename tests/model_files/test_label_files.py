"""Label files as tools and people write them."""

import json

import pytest

from zoofleet._model_files.label_files import read_labels
from zoofleet.errors import InvalidArgumentError

NAMES = ["circle", "sea star", "no"]
TEXT_ORDER = sorted(map(str, range(12)))


def read(tmp_path, name, text):
    (path := tmp_path / name).write_text(text)
    labels = read_labels(path)
    return [name for _, name in sorted(zip(labels.ids, labels.names, strict=False))] or list(labels.names), labels


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("name-index.txt", "no 2\ncircle 0\nsea star 1\n"),
        ("index-name.txt", "0 circle\n1 sea star\n2 no\n"),
        ("from-one.txt", "3. no\n1. circle\n2. sea star\n"),
        ("gaps.txt", "90\tno\n1\tcircle\n7\tsea star\n"),
        ("colons.txt", "0: 'circle',\n2: 'no',\n1: 'sea star',\n"),
        ("quoted.csv", '"no","2"\n"circle","0"\n"sea star","1"\n,\n'),
        ("header.csv", "My classes\nClassId;SignName\n2;no\n0;circle\n1;sea star\n"),
        ("pandas.csv", ",name,id\n0,no,2\n1,circle,0\n2,sea star,1\n"),
        ("class_dict.csv", "name,r,g,b\ncircle,0,0,0\nsea star,9,9,9\nno,7,7,7\n"),
        ("data.yaml", "train: ../images\nnc: 3\nnames: ['circle', 'sea star', 'no']\nexport:\n  version: 1\n"),
        ("ultralytics", "path: data\nnames: # classes\n  0: circle\n  2: no\n  1: sea star\n"),
        ("list.yml", "- circle\n- sea star\n- no\n"),
        ("label2id.json", '{"no": "2", "circle": "0", "sea star": "1"}'),
        ("floats.json", '{"no": 2.0, "circle": 0.0, "sea star": 1.0}'),
        ("printed-dict.txt", "{0: 'circle', 2: 'no',\n 1: 'sea star'}\n"),
        ("printed-list.txt", "classes = ['circle', 'sea star', 'no']"),
        ("labelmap.txt", "# label:color_rgb:parts:actions\ncircle:0,0,0::\nsea star:20,90,40::\nno:1,2,3::\n"),
        ("no-colors.txt", "circle:::\nsea star:20, 90, 40::\nno:1,2,3\n"),
        ("numpy.txt", "```\n2.000e+00 no\n0.000e+00 circle\n1.000e+00 sea star\n```"),
        ("label_colors.txt", "0 0 0 circle\n64 128 64 sea star\n1 2 3\tno\n"),
        ("map.pbtxt", "item {\n id: 3\n name: 'no'\n}\nitem { name: 'circle' id: 1 }\nitem { name: 'sea star' id: 2 }"),
    ],
    ids=lambda value: value[:16],
)
def test_layouts(name, text, tmp_path):
    assert read(tmp_path, name, text)[0] == NAMES


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{"0": 5001, "2": 5015, "1": 5008}', ["5001", "5008", "5015"]),
        ('{"5008": 1, "5001": 0}', ["5001", "5008"]),
        ('{"5008": "1", "5001": "0"}', ["5001", "5008"]),
        ("5008 1\n5001 0\n", ["5001", "5008"]),
        ("[5001, 5008]", ["5001", "5008"]),
        ("7\n3\n", ["7", "3"]),
        (json.dumps({name: index for index, name in enumerate(TEXT_ORDER)}), TEXT_ORDER),
        (json.dumps(dict(enumerate(TEXT_ORDER))), TEXT_ORDER),
        ('{"id2label": {"0": 1, "1": 2, "2": 0}}', ["1", "2", "0"]),
        ('{"label2id": {"0": 1, "1": 2, "2": 0}}', ["2", "0", "1"]),
    ],
    ids=range(10),
)
def test_numeric_names(text, expected, tmp_path):
    assert read(tmp_path, "labels", text)[0] == expected


@pytest.mark.parametrize(
    "names",
    [
        ["grade 2", "grade 1", "grade 3"],
        ["1 star", "2 stars", "3 stars"],
        ["#", "#1", "a"],
        ["animal:mammal:cat:tabby", "animal:bird:owl:barn"],
        ["class A", "class B"],
        ["tench, Tinca tinca", "goldfish, Carassius auratus"],
    ],
)
def test_names_that_only_look_like_columns_stay_whole(names, tmp_path):
    assert read(tmp_path, "labels.txt", "\n".join(names))[0] == names


def test_numbers_that_may_be_indices_get_a_note(tmp_path):
    names, labels = read(tmp_path, "labels.txt", "12 mm nut\n10 mm bolt\n")
    assert names == ["12 mm nut", "10 mm bolt"] and "kept in the name" in labels.notes[0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"0": 1, "1": 2, "2": 0, "3": 4, "4": 3}', "either could be the index"),
        ('{"0": "a", "0": "b"}', "'0' appears twice"),
        ("{0: 'a', 0: 'b'}", "0 appears twice"),
        ("names:\n  0: a\n  0: b\n", "'0' appears twice"),
        ("nc: 3\nnames: [a, b]\n", "nc is 3"),
        ("Shapes\na:0,0,0::\nb:1,1,1::\n", "'Shapes' has none"),
        ("0,a\n0,b\n", "same index"),
        ("Shapes\n0 a\n1 b\n2 c\n", "'Shapes' has none"),
        ("{'a', 'b'}", "not valid JSON"),
    ],
)
def test_ambiguous_files_are_refused(text, message, tmp_path):
    with pytest.raises(InvalidArgumentError, match=message):
        read(tmp_path, "labels", text)
