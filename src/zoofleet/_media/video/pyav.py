"""Differences between the supported versions of PyAV."""

from __future__ import annotations

from typing import Any, Final

import av

__all__ = ["LENIENT_METADATA"]

LENIENT_METADATA: Final[dict[str, Any]] = {"metadata_errors": "replace"} if av.__version__.startswith("18.") else {}
"""Arguments of `av.open` that accept tags that are not UTF-8. PyAV 19 always does, and rejects the argument."""
