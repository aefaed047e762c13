"""The motion of a box: a Kalman filter of constant velocity for its center, and a random walk for its size.

The filter advances by the time between frames, and its noise is relative to the box, so neither the frame rate nor the
resolution matters. Errors follow Student's t distribution, because a partly hidden object's box can be far off.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

__all__ = ["Array", "Motion", "iou", "log_likelihoods", "measure"]

Array: TypeAlias = npt.NDArray[np.float64]

_BOX_NOISE: Final = np.array([0.1, 0.05, 0.12, 0.05])
"""Standard deviations of a detection's center, width and height, as fractions of its width or height."""

_LOW_SCORE_NOISE: Final = 2.0
"""A detection's deviations grow by this factor times (1 - score)."""

_DEGREES: Final = 4.0
"""Degrees of freedom of the t distribution."""

_FIRST_SPEED: Final = 1.5
_ACCELERATION: Final = 0.15
_TURNING: Final = 0.2
_DRIFT: Final = 0.05
_GROWTH: Final = 0.12
"""Standard deviations: of a new object's speed in box sizes per second; and after one second, of the speed in box sizes
and as a fraction of itself, of the center in box sizes, and of the size as a fraction of itself."""

_BLOCK: Final = 64
"""Tracks that are compared with all boxes at once, which bounds the memory for crowds."""

_SURPRISE: Final = 2.0
"""Two errors in a row of this many standard deviations in one direction are a maneuver, not noise."""


@dataclass(slots=True)
class Motion:
    """The state of four independent filters, for center x and y in pixels and the logarithms of width and height.

    Attributes:
        state: (5, 4): values, velocities per second, variances of values, covariances, variances of velocities.
        surprise: (2,): the center's last error in standard deviations. None before the second box.
    """

    state: Array
    surprise: Array | None = None

    @classmethod
    def begin(cls, measured: Array, score: float) -> Motion:
        """Start at a row of `measure`."""
        state = np.zeros((5, 4))
        state[0], state[2] = measured, _noise(measured, np.array(score))
        state[4, :2] = (_FIRST_SPEED * np.exp(measured[2:].mean())) ** 2
        return cls(state)

    @property
    def size(self) -> float:
        """The geometric mean of width and height, in pixels."""
        return math.exp((self.state[0, 2] + self.state[0, 3]) / 2)

    @property
    def box(self) -> Array:
        """x0, y0, x1, y1 in pixels: (4,)."""
        center, half = self.state[0, :2], np.exp(self.state[0, 2:]) / 2
        return np.concatenate([center - half, center + half])

    def predict(self, seconds: float) -> None:
        """Advance by some time."""
        value, velocity, variance, covariance, velocity_variance = self.state
        size, acceleration = self.size, np.zeros(4)
        acceleration[:2] = seconds * ((_ACCELERATION * size) ** 2 + (_TURNING * velocity[:2]) ** 2)
        value += velocity * seconds
        variance += 2 * seconds * covariance + seconds**2 * (velocity_variance + acceleration / 3)
        variance += seconds * np.array([_DRIFT * size, _DRIFT * size, _GROWTH, _GROWTH]) ** 2
        covariance += seconds * (velocity_variance + acceleration / 2)
        velocity_variance += acceleration

    def update(self, measured: Array, score: float, seconds: float) -> None:
        """Take a row of `measure` that comes `seconds` after the previous one."""
        value, velocity, variance, covariance, velocity_variance = self.state
        error, noise = measured - value, _noise((measured + value) / 2, np.array(score))
        surprise = error[:2] / np.sqrt(variance + noise)[:2]
        before = surprise if self.surprise is None else self.surprise
        for axis, (now, last) in enumerate(zip(surprise.tolist(), before.tolist(), strict=True)):
            if min(now, last) > _SURPRISE or max(now, last) < -_SURPRISE:
                variance[axis] += error[axis] ** 2
                covariance[axis] += error[axis] ** 2 / (2 * seconds)
                velocity_variance[axis] += (error[axis] / (2 * seconds)) ** 2
        self.surprise = surprise
        total = variance + noise * np.maximum((_DEGREES + error**2 / (variance + noise)) / (_DEGREES + 1), 1)
        gain, velocity_gain = variance / total, covariance / total
        value += gain * error
        velocity += velocity_gain * error
        velocity_variance -= velocity_gain * covariance
        variance *= 1 - gain
        covariance *= 1 - gain

    def rescale(self, factors: Array) -> None:
        """Multiply x and y by `factors`: (2,)."""
        self.state[:2, :2] *= factors
        self.state[2:, :2] *= factors**2
        self.state[0, 2:] += np.log(factors)


def measure(boxes: Array) -> Array:
    """Return center x, center y and the logarithms of width and height of boxes: (N, 4)."""
    sides = np.maximum(boxes[:, 2:] - boxes[:, :2], 1e-3)
    return np.concatenate([boxes[:, :2] + sides / 2, np.log(sides)], axis=1)


def log_likelihoods(motions: Sequence[Motion], measured: Array, scores: Array) -> Array:
    """Return how well each box fits each prediction: (T, N). 0 is an exact box at a certain prediction."""
    states = np.array([motion.state for motion in motions])
    blocks = (states[start : start + _BLOCK] for start in range(0, len(states), _BLOCK))
    return np.concatenate([_log_likelihoods(block, measured, scores) for block in blocks])


def _log_likelihoods(states: Array, measured: Array, scores: Array) -> Array:
    values, variances = states[:, None, 0], states[:, None, 2]  # (T, 1, 4)
    least = _noise((values + measured) / 2, np.array(1.0))  # (T, N, 4)
    total = variances + least * (1 + _LOW_SCORE_NOISE * (1 - scores[:, None])) ** 2
    costs = (_DEGREES + 1) * np.log1p((measured - values) ** 2 / total / _DEGREES) + np.log(total / least)
    likelihoods: Array = costs.sum(axis=2) / -2
    return likelihoods


def iou(first: Array, second: Array) -> Array:
    """Return the intersection over union of two sets of boxes: (N, M)."""
    corner = np.maximum(first[:, None, :2], second[None, :, :2])
    common = np.clip(np.minimum(first[:, None, 2:], second[None, :, 2:]) - corner, 0, None).prod(axis=2)
    areas = [(boxes[:, 2:] - boxes[:, :2]).clip(0).prod(axis=1) for boxes in (first, second)]
    overlaps: Array = common / np.maximum(areas[0][:, None] + areas[1][None] - common, 1e-9)
    return overlaps


def _noise(measured: Array, score: Array) -> Array:
    """Return the variances of detections: (..., 4)."""
    units = np.ones_like(measured)
    units[..., :2] = np.exp(measured[..., 2:])
    variances: Array = (units * _BOX_NOISE * (1 + _LOW_SCORE_NOISE * (1 - score))) ** 2
    return variances
