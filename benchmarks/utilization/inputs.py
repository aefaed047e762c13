"""The inputs of each row. Images and videos have few pixels, and are padded to the bytes of real ones."""

from __future__ import annotations

import functools
import io
import math
import random
import socket
import tarfile
from dataclasses import dataclass
from fractions import Fraction
from itertools import cycle, islice
from pathlib import Path
from typing import Final

import av
import pyarrow as pa
import pyarrow.parquet as pq
from benchmarks.utilization.store import BUCKET, HANGING, Store
from PIL import Image

IMAGE_BYTES: Final = 110_000
SHARD_IMAGES: Final = 1000
ROW_GROUP_IMAGES: Final = 100
DEAD_PERCENT: Final = 20
HANGING_PERCENT: Final = 3

FRAME_RATE: Final = 25
SAMPLED_RATE: Final = 2
VIDEO_SECONDS: Final = 80
FRAME_BYTES: Final = 20_000
"""4 Mbit/s."""


@dataclass(frozen=True, slots=True)
class Input:
    """The arguments with which `submit` reads an input, its good items, and those that fail."""

    arguments: tuple[str, ...]
    good: int
    bad: int = 0


@functools.cache
def _image() -> bytes:
    Image.effect_noise((128, 96), 20).convert("RGB").save(buffer := io.BytesIO(), "JPEG")
    return buffer.getvalue() + random.Random(0).randbytes(IMAGE_BYTES - buffer.tell())


def objects(store: Store, folder: Path, count: int) -> Input:
    store.objects.update({f"{folder.name}/{number:07}.jpg": _image() for number in range(count)})
    return Input(("--manifest", f"s3://{BUCKET}/{folder.name}/"), count)


def urls(store: Store, folder: Path, count: int) -> Input:
    """List `count` good URLs among bad ones. Half of the dead ones answer 404, and half refuse the connection."""
    objects(store, folder, count)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        refusing = f"http://127.0.0.1:{unused.getsockname()[1]}"
    chance, lines, good = random.Random(0), list[str](), 0
    while good < count:
        draw, host = chance.uniform(0, 100), store.url(len(lines))
        if draw < HANGING_PERCENT:
            lines.append(f"{host}/{BUCKET}/{HANGING}{len(lines)}.jpg")
        elif draw < HANGING_PERCENT + DEAD_PERCENT:
            lines.append(f"{chance.choice((host, refusing))}/{BUCKET}/dead/{len(lines)}.jpg")
        else:
            lines.append(f"{host}/{BUCKET}/{folder.name}/{good:07}.jpg")
            good += 1
    (folder / "urls.txt").write_text("\n".join(lines))
    return Input(("--manifest", str(folder / "urls.txt")), count, len(lines) - count)


def tar_shards(store: Store, folder: Path, count: int) -> Input:
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w") as shard:
        for number in range(min(count, SHARD_IMAGES)):
            member = tarfile.TarInfo(f"{number}.jpg")
            member.size = IMAGE_BYTES
            shard.addfile(member, io.BytesIO(_image()))
    return _shards(store, folder, count, "tar", buffer.getvalue())


def parquet_shards(store: Store, folder: Path, count: int) -> Input:
    cells = [{"bytes": _image(), "path": f"{number}.jpg"} for number in range(min(count, SHARD_IMAGES))]
    table, buffer = pa.table({"image": cells}), io.BytesIO()
    pq.write_table(table, buffer, row_group_size=ROW_GROUP_IMAGES, use_dictionary=False, compression="none")
    return _shards(store, folder, count, "parquet", buffer.getvalue())


def _shards(store: Store, folder: Path, count: int, suffix: str, shard: bytes) -> Input:
    shards = math.ceil(count / SHARD_IMAGES)
    store.objects.update({f"{folder.name}/{number:04}.{suffix}": shard for number in range(shards)})
    return Input(("--manifest", f"s3://{BUCKET}/{folder.name}/*.{suffix}"), shards * min(count, SHARD_IMAGES))


def local_files(_: Store, folder: Path, count: int) -> Input:
    photos(folder, count)
    return Input(("--manifest", f"{folder}/"), count)


def uploaded_files(store: Store, folder: Path, count: int) -> Input:
    """Name local files and one object. A local cluster would otherwise read the files in place."""
    local_files(store, folder, count - 1)
    objects(store, folder, 1)
    return Input((str(folder), f"s3://{BUCKET}/{folder.name}/0000000.jpg"), count)


def uploaded_videos(_: Store, folder: Path, count: int) -> Input:
    names, video, frames = _videos(count)
    _link(folder, video, names)
    return Input((*(str(folder / name) for name in names), "--frames-per-second", str(SAMPLED_RATE)), frames)


def stored_videos(store: Store, folder: Path, count: int) -> Input:
    names, video, frames = _videos(count)
    store.objects.update({f"{folder.name}/{name}": video for name in names})
    return Input(("--manifest", f"s3://{BUCKET}/{folder.name}/*.mp4", "--frames-per-second", str(SAMPLED_RATE)), frames)


def photos(folder: Path, count: int) -> list[Path]:
    _link(folder, _image(), [f"{number}.jpg" for number in range(count)])
    return sorted(folder.iterdir())


def long_video(folder: Path, frames: int) -> Path:
    (path := folder / "long.mp4").write_bytes(_video(frames // FRAME_RATE))
    return path


def _link(folder: Path, data: bytes, names: list[str]) -> None:
    (folder / names[0]).write_bytes(data)
    for name in names[1:]:
        (folder / name).hardlink_to(folder / names[0])


def _videos(count: int) -> tuple[list[str], bytes, int]:
    """Return the names and the content of videos with about `count` sampled frames, and the exact number."""
    seconds = min(VIDEO_SECONDS, math.ceil(count / SAMPLED_RATE))
    names = [f"video-{number}-x.mp4" for number in range(math.ceil(count / SAMPLED_RATE / seconds))]
    return names, _video(seconds), len(names) * seconds * SAMPLED_RATE


def _video(seconds: int) -> bytes:
    """Return an H.264 video that repeats two seconds, with a filler unit in each packet."""
    loop, result = io.BytesIO(), io.BytesIO()
    with av.open(f"testsrc2=s=128x72:r={FRAME_RATE}:d=2", format="lavfi") as source, av.open(loop, "w", "mp4") as file:
        stream = file.add_stream("libx264", FRAME_RATE, {"preset": "veryfast", "bf": "0"})
        stream.width, stream.height = 128, 72
        for frame in source.decode(video=0):
            frame.pict_type = av.video.frame.PictureType.NONE
            file.mux(stream.encode(frame))
        file.mux(stream.encode())
    loop.seek(0)
    filler = FRAME_BYTES.to_bytes(4, "big") + b"\x0c" + b"\xff" * (FRAME_BYTES - 2) + b"\x80"
    with av.open(loop, "r") as source, av.open(result, "w", "mp4") as file:
        stream = file.add_stream_from_template(source.streams.video[0])
        packets = [packet for packet in source.demux() if packet.size]
        for number, original in enumerate(islice(cycle(packets), seconds * FRAME_RATE)):
            packet = av.Packet(bytes(original) + filler)
            packet.stream, packet.is_keyframe = stream, original.is_keyframe
            packet.pts, packet.dts, packet.duration, packet.time_base = number, number, 1, Fraction(1, FRAME_RATE)
            file.mux(packet)
    return result.getvalue()
