"""The file of `zoofleet streams apply`."""

from datetime import timedelta

import pytest
import typer

from zoofleet import Line
from zoofleet._cli import streams
from zoofleet._cli.stream_file import read_streams
from zoofleet.errors import InvalidArgumentError

DEFAULTS = '[defaults]\nmodel = "ssd300_vgg16"\ntrack = true\nframes_per_second = 2\n'
CAMERA = '[streams.door]\nsource = "rtsp://admin:s3cret@camera/a"\n'


def read(tmp_path, text, encoding="utf-8"):
    (file := tmp_path / "cameras.toml").write_text(text, encoding, newline="\r\n")
    return read_streams(file, typer.main.get_group(streams.app).commands["add"])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_cameras_override_the_defaults(tmp_path, encoding):
    own = 'lines = ["tür=0,0.5,1,0.5"]\ncategories = ["person"]\nframes-per-second = 0.5\nretention = "2h"\n'
    door, yard = read(tmp_path, f'{DEFAULTS}{CAMERA}{own}[streams."y.1"]\nsource = "x"\ntrack = false', encoding)
    (task,) = door["tasks"]
    assert (task.lines, task.frames_per_second) == ((Line("tür", (0, 0.5), (1, 0.5)),), 0.5)
    assert (list(task.task.categories), door["retention"]) == (["person"], timedelta(hours=2))
    assert (yard["name"], yard["tasks"][0].track, yard["tasks"][0].frames_per_second) == ("y.1", False, 2)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("streams:\n  - source: rtsp://admin:s3cret@camera/a", "line 1.*accepted: TOML"),
        ("", "unexpected layout"),
        (DEFAULTS + '[[streams]]\nname = "door"', "unexpected layout"),
        (DEFAULTS + CAMERA + CAMERA, "line 7"),
        (CAMERA, "'door'.*--model"),
        (DEFAULTS + "[streams.door]", "'door'.*source"),
        (DEFAULTS + CAMERA + "frame_per_second = 1", "did you mean 'frames-per-second'"),
        (DEFAULTS + CAMERA + 'track = "yes"', "accepted: true or false"),
        (DEFAULTS + CAMERA + 'retention = "soon"', "not a duration"),
        (DEFAULTS + CAMERA + 'line = "a=1,2"', "'door'.*line"),
        (DEFAULTS + CAMERA + "help = true", "unknown key"),
        (DEFAULTS + CAMERA.replace("door", "a.b"), "quote a name"),
    ],
)
def test_a_mistake_is_named_without_showing_a_password(tmp_path, text, message):
    with pytest.raises(InvalidArgumentError, match=message) as raised:
        read(tmp_path, text)
    assert "s3cret" not in str(raised.value)
