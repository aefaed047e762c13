"""Unwanted frames that no other refers to are not decoded, and the wanted ones stay exactly the same."""

import io
import os
from contextlib import closing
from functools import cache
from tempfile import TemporaryFile
from types import SimpleNamespace

import pytest
from tests.support.video_files import video

from zoofleet import Classify, VideoTask
from zoofleet._client.video_segments import video_tasks
from zoofleet._media.video.cutting import read_index
from zoofleet._media.video.references import is_disposable
from zoofleet._media.video.videos import VideoReader
from zoofleet._values.segments import SegmentedVideo
from zoofleet.worker.ffmpeg.decode_file import Takers, decode_segment
from zoofleet.worker.ffmpeg.sparse_reader import SparseReader

KINDS = {
    "pyramid": ("mp4", "b-pyramid=normal", 1),
    "flat, with slices and timing": ("matroska", "b-pyramid=none:slices=2:pic-struct=1:direct=temporal", 1),
    "open groups": ("mp4", "open-gop=1", 1),
    "joined broadcasts": ("mpegts", "b-pyramid=normal", 2),
}


@cache
def encoded(container, parameters, copies):
    options = {"preset": "veryfast", "x264-params": f"bframes=3:b-adapt=0:scenecut=0:keyint=24:{parameters}"}
    return copies * video(container, "libx264", options=options, count=70, size=(96, 64))


def described(frame):
    return frame.index, frame.ticks, frame.pts, frame.is_key, frame.pixels().tobytes()


def read(reader, options):
    """Return the wanted frames, the number of frames that were decoded, and the video's length."""
    takers = Takers(options)
    with closing(reader):
        frames = list(iter(reader.next, None))
    return [described(frame) for frame in frames if takers.of(frame)], len(frames), reader.decoded_count


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@pytest.mark.parametrize("sampling", [{"frames_per_second": 2}, {"frame_step": 7}, {"frame_step": 31}], ids=str)
def test_sampled_frames_equal_those_of_a_full_decode(kind, sampling):
    data = encoded(*kind)
    (task,) = video_tasks([VideoTask(Classify("resnet18"), **sampling)])
    options = [task.video.SerializeToString()]
    expected, total, _ = read(VideoReader(io.BytesIO(data)), options)
    found, decoded, length = read(SparseReader(io.BytesIO(data), 10**6, None, Takers(options).of), options)
    assert found == expected and length == total == 70 * kind[2]
    assert decoded < 0.7 * total

    file, found = io.BytesIO(data), []
    output = SimpleNamespace(write=lambda frame, _: found.append(described(frame)), decoded_count=0)
    output.count = lambda: setattr(output, "decoded_count", output.decoded_count + 1)
    decoded = 0
    for item in SegmentedVideo("a", read_index(file), [task]).items(file):
        with TemporaryFile() as sent:
            sent.write(item.media[0].segment.SerializeToString())
            sent.seek(0)
            end = decode_segment(os.dup(sent.fileno()), output, options=options[0], max_pixels=10**6)
        assert end == {"missing_count": 0}
        decoded, output.decoded_count = decoded + output.decoded_count, 0
    assert found == expected and decoded < 0.7 * total


@pytest.mark.parametrize(
    ("packet", "expected"),
    [
        (b"\0\0\0\2\x01a\0\0\0\2\x06a", True),
        (b"\0\0\0\2\x01a\0\0\0\2\x41a", False),  # its other field is a reference
        (b"\0\0\0\2\x68a\0\0\0\2\x01a", False),  # a parameter set
        (b"\0\0\0\2\x06a", False),
        (b"\0\0\0\3\x01a", False),
        (b"\0\0\0\2\x01a\0\0\0\0", False),
        (b"", False),
    ],
)
def test_only_well_formed_packets_without_references_are_disposable(packet, expected):
    assert is_disposable("h264", b"\1\x64\0\x28\xff", packet) is expected
    assert not is_disposable("hevc", b"\1\x64\0\x28\xff", packet)
