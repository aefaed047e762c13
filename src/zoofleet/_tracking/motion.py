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

__all__ = ["Array", "Motion", "boxes_of", "iou", "log_likelihoods", "measure", "predict", "update"]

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
    surprise: Sequence[float] | None = None

    @classmethod
    def begin(cls, measured: Array, score: float) -> Motion:
        """Start at a row of `measure`."""
        state = np.zeros((5, 4))
        state[0], state[2] = measured, _noise(measured[:, None], score)[:, 0]
        state[4, :2] = (_FIRST_SPEED * np.exp(measured[2:].mean())) ** 2
        return cls(state)

    def rescale(self, factors: Array) -> None:
        """Multiply x and y by `factors`: (2,)."""
        self.state[:2, :2] *= factors
        self.state[2:, :2] *= factors**2
        self.state[0, 2:] += np.log(factors)


def measure(boxes: Array) -> Array:
    """Return center x, center y and the logarithms of width and height of boxes: (N, 4)."""
    sides = np.maximum(boxes[:, 2:] - boxes[:, :2], 1e-3)
    return np.concatenate([boxes[:, :2] + sides / 2, np.log(sides)], axis=1)


def predict(motions: Sequence[Motion], seconds: float) -> None:
    """Advance filters by some time."""
    if not motions:
        return
    value, velocity, variance, covariance, velocity_variance = states = _stacked(motions)
    size = np.exp((value[2] + value[3]) / 2)  # the geometric mean of width and height
    acceleration = np.zeros(value.shape)
    acceleration[:2] = seconds * ((_ACCELERATION * size) ** 2 + (_TURNING * velocity[:2]) ** 2)
    value += velocity * seconds
    variance += 2 * seconds * covariance + seconds**2 * (velocity_variance + acceleration / 3)
    variance[:2] += seconds * (_DRIFT * size) ** 2
    variance[2:] += seconds * _GROWTH**2
    covariance += seconds * (velocity_variance + acceleration / 2)
    velocity_variance += acceleration
    _store(motions, states)


def update(motions: Sequence[Motion], measured: Array, scores: Array, seconds: Sequence[float]) -> None:
    """Give each filter its row of `measure`, which comes so many seconds after its previous one."""
    value, velocity, variance, covariance, velocity_variance = states = _stacked(motions)
    error, noise = measured.T - value, _noise((measured.T + value) / 2, scores)  # (4, T)
    surprises = (error[:2] / np.sqrt(variance[:2] + noise[:2])).T.tolist()
    for place, (motion, surprise) in enumerate(zip(motions, surprises, strict=True)):
        before, motion.surprise = motion.surprise or surprise, surprise
        for axis in (0, 1):
            if abs(now := surprise[axis]) > _SURPRISE and before[axis] * math.copysign(1, now) > _SURPRISE:
                at, period = (axis, place), 2 * seconds[place]
                variance[at] += error[at] ** 2
                covariance[at] += error[at] ** 2 / period
                velocity_variance[at] += (error[at] / period) ** 2
    total = variance + noise * np.maximum((_DEGREES + error**2 / (variance + noise)) / (_DEGREES + 1), 1)
    gain, velocity_gain = variance / total, covariance / total
    value += gain * error
    velocity += velocity_gain * error
    velocity_variance -= velocity_gain * covariance
    states[2:4] *= 1 - gain
    _store(motions, states)


def boxes_of(motions: Sequence[Motion]) -> Array:
    """Return x0, y0, x1, y1 in pixels: (T, 4)."""
    values = _stacked(motions)[0]
    center, half = values[:2], np.exp(values[2:]) / 2
    return np.concatenate([center - half, center + half]).T


def log_likelihoods(motions: Sequence[Motion], measured: Array, scores: Array) -> Array:
    """Return how well each box fits each prediction: (T, N). 0 is an exact box at a certain prediction."""
    blocks = (_stacked(motions[start : start + _BLOCK]) for start in range(0, len(motions), _BLOCK))
    return np.concatenate([_log_likelihoods(block, measured, scores) for block in blocks])


def _log_likelihoods(states: Array, measured: Array, scores: Array) -> Array:
    values, variances = states[0, :, :, None], states[2, :, :, None]  # (4, T, 1)
    boxes = measured.T.copy()[:, None]  # (4, 1, N)
    least = np.empty((4, states.shape[2], len(scores)))  # the noise of a certain box of the mean size
    least[:] = (_BOX_NOISE**2)[:, None, None]
    least[:2] *= np.exp(values[2:]) * np.exp(boxes[2:])
    total = variances + least * (1 + _LOW_SCORE_NOISE * (1 - scores)) ** 2
    # The logarithm of a product costs a quarter of the sum of logarithms.
    errors, spreads = (1 + (boxes - values) ** 2 / total / _DEGREES).prod(axis=0), (total / least).prod(axis=0)
    likelihoods: Array = ((_DEGREES + 1) * np.log(errors) + np.log(spreads)) / -2
    return likelihoods


def _stacked(motions: Sequence[Motion]) -> Array:
    """Return the states of filters: (5, 4, T)."""
    return np.array([motion.state for motion in motions]).transpose(1, 2, 0).copy()


def _store(motions: Sequence[Motion], states: Array) -> None:
    for motion, state in zip(motions, states.transpose(2, 0, 1).copy(), strict=True):
        motion.state = state


def iou(first: Array, second: Array) -> Array:
    """Return the intersection over union of two sets of boxes: (N, M)."""
    rows, columns = first.T.copy()[:, :, None], second.T.copy()[:, None]  # (4, N, 1), (4, 1, M)
    common = _area(np.minimum(rows[2:], columns[2:]) - np.maximum(rows[:2], columns[:2]))
    overlaps: Array = common / np.maximum(_area(rows[2:] - rows[:2]) + _area(columns[2:] - columns[:2]) - common, 1e-9)
    return overlaps


def _area(sides: Array) -> Array:
    sides = np.maximum(sides, 0)
    area: Array = sides[0] * sides[1]
    return area


def _noise(measured: Array, scores: Array | float) -> Array:
    """Return the variances of detections: (4, N)."""
    units = np.ones(measured.shape)
    units[:2] = np.exp(measured[2:])
    variances: Array = (units * _BOX_NOISE[:, None] * (1 + _LOW_SCORE_NOISE * (1 - scores))) ** 2
    return variances
