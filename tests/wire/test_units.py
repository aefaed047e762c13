"""Durations and sizes as users write them."""

from __future__ import annotations

import pytest

from zoofleet._wire.units import parse_duration, parse_size

DURATIONS = {"90": 90, "1e3": 1000, ".5s": 0.5, "250ms": 0.25, "5m": 300, "5 min": 300, "1.5H": 5400, " 2d ": 172800}
SIZES = {"4096": 4096, "1_000": 1000, "7B": 7, "4KiB": 4096, "4kB": 4000, "1.5 GiB": 3 * 2**29, "4Gi": 2**32}


def test_durations() -> None:
    expected = DURATIONS | {"1h30m": 5400, "1h 30min 5s": 5405, "1m500ms": 60.5, "1w": 604800}
    assert {text: parse_duration(text) for text in expected} == expected


def test_sizes() -> None:
    expected = SIZES | {"4G": 4 * 10**9, "512mib": 2**29, "4.1GB": 4_100_000_000, "2TiB": 2**41}
    assert {text: parse_size(text) for text in expected} == expected


@pytest.mark.parametrize("text", ["", "h", "1h30", "-5m", "1M", "2 months", "1,5h", "1:30", "4GiB"])
def test_other_text_is_no_duration(text: str) -> None:
    with pytest.raises(ValueError):
        parse_duration(text)


@pytest.mark.parametrize("text", ["", "GiB", "1.5", "-1GB", "4iB", "4 Gbit", "1,5GB", "2h"])
def test_other_text_is_no_size(text: str) -> None:
    with pytest.raises(ValueError):
        parse_size(text)
