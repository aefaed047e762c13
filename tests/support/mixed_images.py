"""Seeded image files of many formats, sizes and orientations, some of them broken."""

import io
import random

import numpy as np
from PIL import Image

SIZES = [(96, 64), (96, 64), (64, 96), (1, 1), (17, 333), (1100, 960), (501, 477), (224, 224), (900, 9)]


def mixed_images(seed, count):
    chance = random.Random(seed)
    return [_damaged(chance, data) if chance.random() < 0.2 else data for data in map(image_file, [chance] * count)]


def image_file(chance, formats=("JPEG",) * 9 + ("PNG", "WEBP", "TIFF"), sizes=SIZES):
    noise = np.frombuffer(chance.randbytes(7 * 9 * 3), np.uint8).reshape(7, 9, 3)
    size = chance.choice([*sizes, (chance.randint(8, 300), chance.randint(8, 300))])
    image, kind, options = Image.fromarray(noise).resize(size), chance.choice(formats), {}
    if chance.random() < 0.7:
        exif = Image.Exif()
        exif.endian = chance.choice("<>")
        exif.update({0x010F: "a maker of cameras", 0x0131: "an editor"})
        if chance.random() < 0.9:
            exif[0x0112] = chance.randint(0, 9)
        options["exif"] = exif
    if kind == "JPEG":
        image = image.convert(chance.choice(["RGB"] * 6 + ["L", "CMYK"]))
        options |= {"subsampling": chance.randrange(3), "progressive": chance.random() < 0.3}
        if chance.random() < 0.2:
            options["xmp"] = b'<x tiff:Orientation="%d"/>' % chance.randint(1, 8)
    image.save(buffer := io.BytesIO(), kind, **options)
    return buffer.getvalue()


def _damaged(chance, data):
    at = chance.randrange(len(data) // 2, len(data))
    return chance.choice([data[:at], data[:-2], data + b"more", data[:at] + bytes(9) + data[at + 9 :], b"text", b""])
