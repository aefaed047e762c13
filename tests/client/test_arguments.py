"""Values take what callers plainly mean, and refuse the rest with a remedy."""

from pathlib import Path

import pytest

import zoofleet as z
from zoofleet.adapters import Predictor
from zoofleet.errors import InvalidArgumentError


@pytest.mark.parametrize("kind", [z.Output, z.StreamOutput, z.Manifest, z.Uri])
def test_locations_may_be_paths(kind):
    assert kind("a b").uri == kind(Path("a b")).uri == Path("a b").absolute().as_uri()
    assert kind("s3://b/a b").uri == "s3://b/a b"


def test_plain_forms():
    assert z.Output("o[1]", "Parquet") == z.Output(Path("o[1]").absolute().as_uri(), z.OutputFormat.PARQUET)
    assert z.Output("o", prune_scope=Path()).prune_scope == (f"{Path.cwd().as_uri()}/",)
    assert z.Detect("m", precision="fast") == z.Detect("m", precision=z.Precision.FAST)
    assert z.VideoTask("resnet18").task == z.Classify("resnet18")
    assert z.Item(b"", 0).item_id == "0"
    assert z.Videos("a.mp4").paths == ("a.mp4",)


def test_the_repr_that_markers_hash_is_kept():
    fields = "uri='s3://b/', result_folders=(), columns=['a'], image_column='', member_suffix=''"
    assert repr(z.Manifest("s3://b/", columns=["a"])) == f"Manifest({fields})"


@pytest.mark.parametrize(
    ("make", "remedy"),
    [
        (lambda: z.Output("o", "csv"), "zoofleet.submit"),
        (lambda: z.Output(Path("s3://b/o")), "as a string"),
        (lambda: z.Manifest(None), "a path or a URI"),
        (lambda: z.Classify("m", precision="quick"), "'exact', 'fast'"),
        (lambda: z.Classify(Path("m.onnx")).to_proto(), "add_model"),
        (lambda: z.Item(b"", 1.5), "a string or an integer"),
        (lambda: z.Videos(["s3://b/a.mp4"]), "Manifest"),
        (lambda: z.VideoTask(z.Detect), "a task such as"),
        (lambda: z.VideoTask("resnet18", lines=["a=0,0,1,1"]), "Line"),
        (lambda: z.VideoTask("resnet18", frame_step="2"), "an integer"),
        (lambda: z.Recording(since="10:00"), "datetime"),
        (lambda: z.Line((0, 0), (1, 1), "door"), "a string"),
        (lambda: Predictor("resnet18", address=1), "Client"),
        (lambda: Predictor("resnet18")(["a.jpg"]), "DataFrame"),
    ],
)
def test_other_values_are_refused(make, remedy):
    with pytest.raises(InvalidArgumentError, match=remedy):
        make()
