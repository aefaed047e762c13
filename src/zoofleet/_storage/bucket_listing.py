"""Lists buckets without a delimiter, a page at a time, so that the number of folders does not matter."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, TypeAlias
from xml.etree import ElementTree as ET

from fsspec.asyn import sync

from zoofleet._storage.calls import progress
from zoofleet._storage.uris import Listed, NoObjectsError, filters

__all__ = ["list_objects", "parse_s3_pages"]

_Pages: TypeAlias = Iterator[list[Listed]]
"""Pages of a listing, with the keys sorted by code point. A page may be empty."""

_LAST_CHARACTER: Final = "\U0010ffff"
_MAX_KEY_BYTES: Final = 1024

_is_listing: Final = ContextVar("is_listing", default=False)
"""Whether this module sent the current S3 request, as opposed to s3fs listing for its own purposes."""


def list_objects(files: Any, folder: str, pattern: str, after: str, *, hidden: bool) -> Iterator[Listed]:
    """List the objects under a folder, with the same paths and order as `uris.walk`.

    Args:
        files: the fsspec file system.
        folder: the folder's URI, which ends with `/`.
        pattern: a glob of paths below the folder; empty for all.
        after: only paths after this one are listed.
        hidden: whether to list names that begin with a dot.

    Raises:
        NoObjectsError: no object is under the folder. Not raised if `after` is given or `pattern` starts with
            literal text, because only part of the folder is then listed.
        InvalidArgumentError: the pattern is malformed.
    """
    scheme, _, path = folder.partition("://")
    bucket, _, top = path.partition("/")
    is_listed, is_entered = filters(pattern)
    pages = _LISTERS[scheme]
    if scheme == "s3" and bucket.endswith("--x-s3"):
        pages = _directory_bucket_pages
    literal = re.split(r"[*?[]", pattern)[0]
    start = top + after if after else ""
    exists = bool(after or literal)
    while True:
        for page in pages(files, bucket, top + literal, start):
            progress()
            excluded = ""
            for key in page:
                exists = True
                name = key.removeprefix(top)
                excluded = _excluded_folder(name, is_entered, hidden=hidden)
                last = name.rpartition("/")[2]  # empty for the marker object of a folder
                if last and (hidden or not last.startswith(".")) and not excluded and name > after and is_listed(name):
                    yield Listed(name, key.version)
            # The whole page is in a folder that cannot match: skip the rest of that folder, if the store can seek.
            if excluded and len(page) > 1 and page[0].startswith(top + excluded) and pages in (_s3_pages, _gcs_pages):
                beyond = top + excluded + _LAST_CHARACTER
                if beyond > page[-1] and len(beyond.encode()) <= _MAX_KEY_BYTES:
                    start = beyond
                    break
        else:
            break
    if not exists:
        raise NoObjectsError(folder)  # buckets have no empty folders


def parse_s3_pages(files: Any) -> None:
    """Make an s3fs file system parse only the keys and ETags of listed objects, which is much faster."""
    files.s3.meta.events.register("before-parse.s3.ListObjectsV2", _parse_s3_page)


def _parse_s3_page(response_dict: dict[str, Any], customized_response_dict: dict[str, Any], **_: object) -> None:
    if not _is_listing.get() or response_dict["status_code"] != 200:  # leave s3fs's own listings whole
        return
    with suppress(ET.ParseError):  # botocore reports it
        page = ET.fromstring(response_dict["body"])  # noqa: S314 - botocore uses the same parser
        space = page.tag[: page.tag.find("}") + 1]
        if objects := page.findall(f"{space}Contents"):
            key, tag = f"{space}Key", f"{space}ETag"
            customized_response_dict["Contents"] = [
                {"Key": each.findtext(key), "ETag": each.findtext(tag)} for each in objects
            ]
            page[:] = [each for each in page if each.tag != objects[0].tag]
            response_dict["body"] = ET.tostring(page)


def _excluded_folder(path: str, is_entered: Callable[[str], object], *, hidden: bool) -> str:
    """Return the outermost folder of a path that is hidden or cannot hold a match; empty if there is none."""
    folder = ""
    for name in path.split("/")[:-1]:
        folder += f"{name}/"
        if (name.startswith(".") and not hidden) or not is_entered(folder):
            return folder
    return ""


def _s3_pages(files: Any, bucket: str, prefix: str, start: str) -> _Pages:
    position = {"StartAfter": start} if start else {}
    while True:
        token = _is_listing.set(True)
        try:
            page = files.call_s3("list_objects_v2", Bucket=bucket, Prefix=prefix, **position)
        finally:
            _is_listing.reset(token)
        keys = sorted(Listed(each["Key"], each.get("ETag")) for each in page.get("Contents", ()))
        yield keys
        if not page.get("IsTruncated"):
            return
        if continuation := page.get("NextContinuationToken"):
            position = {"ContinuationToken": continuation}
        elif keys:
            position = {"StartAfter": str(keys[-1])}
        else:
            raise OSError("the listing is truncated but has no continuation token")


def _directory_bucket_pages(files: Any, bucket: str, prefix: str, _: str) -> _Pages:
    """List an S3 directory bucket as one sorted page.

    Directory buckets return keys unsorted, accept only whole folders as prefixes, and cannot start after a key.
    """
    return _sorted(_s3_pages(files, bucket, prefix[: prefix.rfind("/") + 1], ""))


def _gcs_pages(files: Any, bucket: str, prefix: str, start: str) -> _Pages:
    query = {"prefix": prefix or None, "startOffset": start or None, "fields": "items(name,generation),nextPageToken"}
    while True:
        page = files.call("GET", "b/{}/o", bucket, json_out=True, **query)
        yield [Listed(each["name"], each.get("generation")) for each in page.get("items", ())]
        query["pageToken"] = page.get("nextPageToken")
        if not query["pageToken"]:
            return


def _azure_pages(files: Any, container: str, prefix: str, _: str) -> _Pages:
    """Yield the pages of an Azure listing, which cannot start after a given key.

    Accounts with a hierarchical namespace sort `/` before other characters, not by code point. They list each folder as
    a blob before its contents, so once such a blob appears, the remaining pages are collected and sorted here.
    """
    client = files.service_client.get_container_client(container)
    blob_pages = client.list_blobs(name_starts_with=prefix or None, include=["metadata"]).by_page()

    async def next_page() -> list[Listed] | None:
        with suppress(StopAsyncIteration):
            return [
                Listed(blob.name + "/" * _is_azure_folder(blob.metadata or {}), blob.etag)
                async for blob in await anext(blob_pages)
            ]
        return None

    pages = iter(lambda: sync(files.loop, next_page), None)
    for page in pages:
        if any(key.endswith("/") for key in page):
            yield from _sorted(pages, page)
            return
        yield page


def _is_azure_folder(metadata: Mapping[str, str]) -> bool:
    return any(key.lower() in ("hdi_isfolder", "is_directory") and value == "true" for key, value in metadata.items())


def _memory_pages(files: Any, bucket: str, prefix: str, _: str) -> _Pages:
    found = files.find(f"/{bucket}/{prefix.rpartition('/')[0]}", detail=True)
    keys = (Listed(path.removeprefix(f"/{bucket}/"), info.get("created")) for path, info in found.items())
    yield sorted(key for key in keys if key.startswith(prefix))


def _sorted(pages: _Pages, first: list[Listed] | None = None) -> _Pages:
    keys = list(first or ())
    for page in pages:
        progress()
        keys += page
    yield sorted(keys)


_LISTERS: Final[Mapping[str, Callable[[Any, str, str, str], _Pages]]] = {
    "s3": _s3_pages,
    "gs": _gcs_pages,
    "az": _azure_pages,
    "memory": _memory_pages,
}
