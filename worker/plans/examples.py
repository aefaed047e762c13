"""The fixed pictures on which plans are held against EXACT and measured."""

from __future__ import annotations

from itertools import islice
from typing import Any, Final

from zoofleet._wire.kinds import TaskKind, kind_of
from zoofleet.worker.runtime.images.pictures import drawn_pictures
from zoofleet.worker.runtime.runners.runner import Prepared, Runner

__all__ = ["examples"]

_SIZE: Final = (480, 360)
"""Width and height in pixels: 4:3, as photographs have."""


def examples(
    runner: Runner[Any], shape_class: tuple[int, ...], count: int, *, is_upright: bool = False
) -> list[Prepared]:
    """Return items of a class of shapes, which may share a batch.

    Args:
        runner: prepares them.
        shape_class: as `Runner.shape_class` gave it.
        count: number of items.
        is_upright: whether pictures are higher than wide; otherwise they are wider than high.
    """
    is_clip = kind_of(runner.name) is TaskKind.CLASSIFY_CLIP
    options = runner.default_options(**{"num_frames": shape_class[0]} if is_clip else {})
    window = runner.window(options)
    pictures = drawn_pictures(window.size, _SIZE[::-1] if is_upright else _SIZE)
    return [runner.prepare(list(islice(pictures, window.size)), options) for _ in range(count)]
