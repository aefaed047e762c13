"""What the tasks of a video share of a frame: each input is made once, and RAFT's features outlast the pair."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from typing import TYPE_CHECKING, Final

from PIL import Image

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["FrameState", "share", "state_of"]

_KEY: Final = "zoofleet"
"""The frame's state in `Image.info`, in which Pillow has texts of the file under names that the file chooses."""


class FrameState:
    """What is kept of a frame for as long as its picture.

    Attributes:
        features: what optical flow has computed of the frame for the pair after the present one, by the model's name.
            Only the device's threads use it.
    """

    def __init__(self) -> None:
        self.features: dict[str, Tensor] = {}
        self._inputs: dict[Hashable, Future[Tensor]] = {}
        self._lock = threading.Lock()

    def input(self, key: Hashable, make: Callable[[], Tensor]) -> Tensor:
        """Return the input that goes by a key, and make it where no task has. Nobody may write to it."""
        with self._lock:
            made = self._inputs.get(key)
            is_first = made is None
            if made is None:
                made = self._inputs[key] = Future()
        if is_first:
            try:
                made.set_result(make())
            except BaseException as error:  # noqa: BLE001 - it is raised below, in all threads that wait for it
                made.set_exception(error)
        return made.result()


def share(image: Image.Image) -> Image.Image:
    """Have all tasks that take an image share what they make of it, and return the image."""
    image.info[_KEY] = FrameState()
    return image


def state_of(image: Image.Image) -> FrameState | None:
    """Return what tasks share of an image, None where they do not."""
    state = image.info.get(_KEY)
    return state if isinstance(state, FrameState) else None
