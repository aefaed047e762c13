"""Generates deterministic test images with the edges and flat areas of photographs, so that no file is needed."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from PIL import Image

__all__ = ["drawn_pictures"]


def drawn_pictures(per_scene: int, size: tuple[int, int]) -> Iterator[Image.Image]:
    """Yield images endlessly. Each group of `per_scene` images shows one scene, which moves by 2 pixels per image."""
    width, height = size
    index = 0
    while True:
        generator = np.random.default_rng(index)
        noise = generator.integers(0, 256, (6, 8, 3), dtype=np.uint8)
        scene = Image.fromarray(noise).resize((width + 2 * per_scene, height), Image.Resampling.BICUBIC)
        for _ in range(12):  # edges and flat areas, which smooth noise lacks
            left, top = int(generator.integers(0, width - 40)), int(generator.integers(0, height - 40))
            size = (int(generator.integers(20, 160)), int(generator.integers(20, 160)))
            scene.paste(
                tuple(int(level) for level in generator.integers(0, 256, 3)), (left, top, left + size[0], top + size[1])
            )
        for step in range(per_scene):
            yield scene.crop((2 * step, 0, 2 * step + width, height))
        index += 1
