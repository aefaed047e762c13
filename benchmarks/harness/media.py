"""Test images, cropped from real photos."""

from __future__ import annotations

from pathlib import Path

import numpy as np
from PIL import Image

MEDIA = Path(__file__).parents[2] / "tests" / "data" / "media"


def make_images(folder: Path, count: int, size: tuple[int, int] = (500, 375)) -> list[Path]:
    """Different JPEGs, 500 x 375 unless said otherwise (ImageNet's usual size), cut from real photographs."""
    rng = np.random.default_rng(0)
    sources = [Image.open(path).convert("RGB") for path in sorted((*MEDIA.glob("*.png"), *MEDIA.glob("*.jpg")))]
    paths = []
    for index in range(count):
        source = sources[index % len(sources)]
        scale = rng.uniform(0.6, 1.0)
        width, height = int(source.width * scale), int(source.height * scale)
        x, y = (int(rng.integers(0, room + 1)) for room in (source.width - width, source.height - height))
        path = folder / f"{index:04}.jpg"
        source.crop((x, y, x + width, y + height)).resize(size).save(path, quality=90)
        paths.append(path)
    return paths
