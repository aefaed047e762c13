"""Notices when a GPU waits because the threads that decode cannot keep up."""

from __future__ import annotations

import logging
from typing import Final

_log: Final = logging.getLogger(__name__)

_PERIOD_SECONDS: Final = 20.0
_BUSY_DECODERS: Final = 0.8
_IDLE_DEVICE: Final = 0.6


class Starvation:
    """Compares the load of the decoding threads with that of the device, and logs one warning at most.

    Args:
        threads: the threads that decode.
        cores: the CPU cores that the worker may use.
        now: the monotonic time in seconds.
    """

    def __init__(self, threads: int, cores: int, now: float) -> None:
        self._threads = threads
        self._cores = cores
        self._start = now
        self._decode_seconds = self._device_seconds = 0.0
        self._has_warned = False

    def add(self, decode_seconds: float, device_seconds: float, now: float) -> None:
        """Count the time that a batch has taken in the decoding threads and on the device."""
        self._decode_seconds += decode_seconds
        self._device_seconds += device_seconds
        if self._has_warned or (period := now - self._start) < _PERIOD_SECONDS:
            return
        device_load = self._device_seconds / period
        if self._decode_seconds > _BUSY_DECODERS * self._threads * period and device_load < _IDLE_DEVICE:
            self._has_warned = True
            _log.warning(
                "image decoding limits this worker: the GPU is %.0f%% busy with --decode-threads %d on %d CPU cores. "
                "%s, or use --precision fast, which decodes large JPEGs at a reduced size",
                100 * device_load,
                self._threads,
                self._cores,
                "Raise --decode-threads" if self._threads < self._cores else "Give it more cores",
            )
        self._start, self._decode_seconds, self._device_seconds = now, 0.0, 0.0
