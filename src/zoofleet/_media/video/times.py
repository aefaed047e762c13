"""What is known of a frame without decoding it."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Times"]


@dataclass(frozen=True, slots=True)
class Times:
    """A frame's position and seconds in its video, and whether it is a key frame."""

    index: int
    pts: float
    is_key: bool
