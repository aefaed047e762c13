"""Locations as users write them: paths, globs and URIs."""

from __future__ import annotations

import os
import re
from glob import has_magic
from typing import Final
from urllib.parse import quote

from zoofleet._portable import file_uri, slashed

_SCHEMES: Final = re.compile(r"(file|https?|s3|gs|az|memory):|[a-z][a-z0-9+.-]+://", re.IGNORECASE)


def is_uri(text: str) -> bool:
    """Say whether a user has written a URI, and not a path."""
    return _SCHEMES.match(text) is not None


def to_uri(text: str, *, is_literal: bool = False) -> str:
    """Return the URI of what a user names by a path on this machine, or by a URI, which stays as it is.

    A folder's URI ends with `/`. Where there is no such file, `*`, `?`, `[` and braces are those of a pattern.
    With `is_literal`, neither applies.
    """
    if is_uri(text):
        return text
    if is_literal:
        return file_uri(os.path.abspath(os.path.expanduser(text)))  # noqa: PTH100, PTH111
    from zoofleet._media.braces import has_braces, unquote_braces

    text = slashed(text)
    pattern, has_parts = "", has_braces(text) and not os.path.lexists(text)
    if not os.path.lexists(text) and has_magic(text):
        # Only what the user wrote is a pattern, not the folder that it is relative to.
        split = re.search(r"[^/]*[*?[]", text)
        start = split.start() if split else len(text)
        text, pattern = text[:start], text[start:]
    path = os.path.abspath(os.path.expanduser(text))  # noqa: PTH100, PTH111 - it takes `..` out, which URIs may not have
    is_folder = pattern or text.endswith("/") or os.path.isdir(path)  # noqa: PTH112 - unlike Path, it takes a zero byte
    uri = file_uri(path).removesuffix("/") + "/" * bool(is_folder) + quote(os.fsencode(pattern), safe="/*?[]!")
    return unquote_braces(uri) if has_parts else uri
