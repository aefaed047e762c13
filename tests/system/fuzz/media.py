"""Small pictures and videos of every format that is read, and the ways in which they come damaged, or lie."""

from __future__ import annotations

import io
import random
import struct
import zlib
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final

import av
import numpy as np
from PIL import Image

_SIZE: Final = (64, 48)
_IMAGES: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "baseline.jpg": ("RGB", {"format": "JPEG", "quality": 80}),
    "progressive.jpg": ("RGB", {"format": "JPEG", "progressive": True, "subsampling": 0}),
    "cmyk.jpg": ("CMYK", {"format": "JPEG"}),
    "plain.png": ("RGB", {"format": "PNG"}),
    "palette.png": ("P", {"format": "PNG"}),
    "gray16.png": ("I;16", {"format": "PNG"}),
    "lossy.webp": ("RGB", {"format": "WEBP"}),
    "lossless.webp": ("RGBA", {"format": "WEBP", "lossless": True}),
    "frames.gif": ("P", {"format": "GIF", "save_all": True}),
    "raw.tif": ("RGB", {"format": "TIFF"}),
    "lzw.tif": ("RGB", {"format": "TIFF", "compression": "tiff_lzw"}),
    "jpeg.tif": ("RGB", {"format": "TIFF", "compression": "jpeg"}),
    "plain.bmp": ("RGB", {"format": "BMP"}),
}
_VIDEOS: Final = {
    "h264.mp4": ("mp4", "libx264", {}),
    "fragments.mp4": ("mp4", "mpeg4", {"movflags": "frag_keyframe+empty_moov"}),
    "mpeg4.mkv": ("matroska", "mpeg4", {}),
    "mjpeg.avi": ("avi", "mjpeg", {}),
    "mpeg2.ts": ("mpegts", "mpeg2video", {}),
}


@cache
def images() -> tuple[bytes, ...]:
    """Return a readable picture of each format."""
    made = []
    ramp = np.linspace(0, 255, _SIZE[0] * _SIZE[1] * 3).reshape(_SIZE[1], _SIZE[0], 3).astype(np.uint8)
    picture = Image.fromarray(ramp)
    for mode, options in _IMAGES.values():
        buffer = io.BytesIO()
        converted = picture.convert("L").convert("I").convert(mode) if mode == "I;16" else picture.convert(mode)
        more: dict[str, Any] = {"append_images": [converted] * 3} if "save_all" in options else {}
        converted.save(buffer, **options, **more)
        made.append(buffer.getvalue())
    return tuple(made)


@cache
def videos() -> tuple[bytes, ...]:
    """Return a readable video of each format, of a few frames."""
    made = []
    for container, codec, options in _VIDEOS.values():
        buffer = io.BytesIO()
        with av.open(buffer, "w", format=container, options=options) as writer:
            stream: Any = writer.add_stream(codec, rate=25)
            stream.width, stream.height = _SIZE
            stream.pix_fmt = "yuvj420p" if codec == "mjpeg" else "yuv420p"
            for index in range(6):
                pixels = np.full((_SIZE[1], _SIZE[0], 3), 40 * index, np.uint8)
                writer.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, format="rgb24")))
            writer.mux(stream.encode(None))
        made.append(buffer.getvalue())
    return tuple(made)


@cache
def bombs() -> tuple[bytes, ...]:
    """Return small files that are enormous once they are decoded, or say so."""

    def chunk(name: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))

    def png(width: int, height: int, extra: bytes = b"") -> bytes:
        packer = zlib.compressobj(1)
        rows = b"".join(packer.compress(bytes(1 << 20)) for _ in range(64)) + packer.flush()
        header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0))
        return b"\x89PNG\r\n\x1a\n" + header + extra + chunk(b"IDAT", rows) + chunk(b"IEND", b"")

    text = chunk(b"zTXt", b"a\0\0" + zlib.compress(bytes(64 << 20), 1))  # a comment of 64 MiB
    gif = b"GIF89a\xff\xff\xff\xff\x80\0\0\0\0\0\xff\xff\xff," + b"\0\0\0\0\xff\xff\xff\xff\0\x02\x02D\x01\0;"
    webp = b"RIFF\x1e\0\0\0WEBPVP8L\x11\0\0\0/\xff\xff\xff\x0f" + bytes(12)  # 16384 x 16384
    tags = [
        (256, 4, 1, 2**31),
        (257, 4, 1, 2**31),
        (258, 3, 1, 8),
        (262, 3, 1, 1),
        (273, 4, 1, 8),
        (279, 4, 1, 2**31),
    ]
    tiff = b"II*\0\x08\0\0\0" + struct.pack("<H", len(tags)) + b"".join(struct.pack("<HHII", *tag) for tag in tags)
    return (png(50_000, 50_000), png(2**31 - 1, 1), png(8, 8, text), gif, webp, tiff + bytes(4))


def _flip(data: bytearray, rng: random.Random) -> None:
    for _ in range(rng.choice([1, 1, 3, 20])):
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)


def _truncate(data: bytearray, rng: random.Random) -> None:
    del data[rng.randrange(len(data)) :]


def _lie(data: bytearray, rng: random.Random) -> None:
    """Put a number that is at some limit somewhere into the file's first bytes, where sizes and offsets are."""
    number = rng.choice([0, 1, 2**15, 2**16 - 1, 2**31 - 1, 2**32 - 1]).to_bytes(4, rng.choice(["big", "little"]))
    width = rng.choice([2, 4])
    place = rng.randrange(min(len(data), 200))
    data[place : place + width] = number[-width:]


def _repeat(data: bytearray, rng: random.Random) -> None:
    begin = rng.randrange(len(data))
    data[begin:begin] = data[begin : begin + rng.choice([1, 16, 400])] * rng.choice([1, 50])


def _lose(data: bytearray, rng: random.Random) -> None:
    begin = rng.randrange(len(data))
    del data[begin : begin + rng.choice([1, 16, 400])]


_DAMAGES: Final[Sequence[Callable[[bytearray, random.Random], None]]] = (_flip, _truncate, _lie, _repeat, _lose)


def damaged(files: Sequence[bytes], rng: random.Random) -> bytes:
    """Return one of some files with something wrong in it."""
    data = bytearray(rng.choice(files))
    for _ in range(rng.choice([1, 1, 2])):
        if data:
            rng.choice(_DAMAGES)(data, rng)
    return bytes(data)
