"""Files at URIs: what is allowed, what is refused, and that nothing else is ever read or written."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import tracemalloc
from pathlib import Path
from urllib.parse import quote

import pytest

from zoofleet._storage.storage import Storage
from zoofleet.errors import (
    InvalidArgumentError,
    ItemTooLargeError,
    NotFoundError,
    PermissionDeniedError,
    UnavailableError,
    ZoofleetError,
)


@pytest.fixture
def inside(tmp_path: Path) -> Path:
    """The folder that is allowed; beside it is `database`, which is not."""
    inside = tmp_path / "data"
    inside.mkdir()
    (tmp_path / "database").write_bytes(b"outside")
    return inside


@pytest.fixture
def storage(inside: Path) -> Storage:
    return Storage([f"file://{inside}", "memory://bucket/in"])


def test_a_read_allocates_the_size_of_the_file(inside: Path, storage: Storage) -> None:
    (inside / "a").write_bytes(b"small")
    tracemalloc.start()
    try:
        assert storage.read(f"file://{inside}/a", 1 << 30) == b"small"
        assert tracemalloc.get_traced_memory()[1] < 1 << 28
    finally:
        tracemalloc.stop()


def test_a_file_that_is_longer_than_its_reported_size_is_read_whole() -> None:
    storage = Storage(["file:///proc"])
    assert storage.read("file:///proc/version", 10_000) == Path("/proc/version").read_bytes()
    with pytest.raises(ItemTooLargeError):
        storage.read("file:///proc/version", 10)


@pytest.mark.parametrize("has_openat2", [True, False])
def test_a_link_to_a_folder_is_followed_only_within_the_prefixes(
    inside: Path, storage: Storage, has_openat2: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_openat2:
        monkeypatch.setattr("zoofleet._storage.local_files._syscall", lambda *_: -1)
    (inside / "a").write_bytes(b"within")
    (inside / "here").symlink_to(inside)
    (inside / "up").symlink_to(inside.parent)
    assert storage.read(f"file://{inside}/here/a", 100) == b"within"
    for outside in ("up/database", "%2E%2E/database", "./../database"):
        with pytest.raises(PermissionDeniedError):
            storage.read(f"file://{inside}/{outside}", 100)
    with pytest.raises(InvalidArgumentError):
        storage.read(f"file://{inside}/a%00b", 100)


def test_files_are_read_only_within_the_prefixes(inside: Path, storage: Storage) -> None:
    (inside / "a b.txt").write_bytes(b"within")
    (inside / "link").symlink_to(inside.parent / "database")
    (inside / "dangling").symlink_to(inside.parent / "missing")
    (inside / "circle").symlink_to(inside / "circle")

    assert storage.read(f"file://{inside}/a%20b.txt", 100) == b"within"
    assert storage.read(f"file://localhost{inside}/a b.txt", 6) == b"within"
    # Nothing is learnt of what is there outside, and what is not.
    for path in ("../database", "../missing", "link", "dangling", "%2e%2e/database", "/../../database"):
        with pytest.raises(PermissionDeniedError, match="--uri-prefix"):
            storage.read(f"file://{inside}/{path}", 100)
    with pytest.raises(PermissionDeniedError):
        storage.read(f"file://{inside}base", 100)
    with pytest.raises(PermissionDeniedError):
        Storage([]).read(f"file://{inside}/a%20b.txt", 100)
    with pytest.raises(NotFoundError, match="no such file"):
        storage.read(f"file://{inside}/nothing", 100)
    with pytest.raises(NotFoundError):
        storage.read(f"file://{inside}/a b.txt/nothing", 100)
    with pytest.raises(PermissionDeniedError, match="access denied"):
        storage.read(f"file://{inside}/circle", 100)
    with pytest.raises(ItemTooLargeError, match="more than 3 bytes"):
        storage.read(f"file://{inside}/a%20b.txt", 3)


def test_what_is_no_regular_file_is_refused_at_once(inside: Path, storage: Storage) -> None:
    os.mkfifo(inside / "pipe")
    for name in ("", "pipe"):
        with pytest.raises(InvalidArgumentError, match="not a regular file"):
            storage.read(f"file://{inside}/{name}", 100)
    with pytest.raises(InvalidArgumentError, match="not a regular file"):
        Storage(["file:///"]).read("file:///dev/zero", 100)


@pytest.mark.parametrize(
    "uri",
    [
        "file://elsewhere/etc/passwd",
        "file:relative",
        "file:///%00",
        "gopher://x",
        "http://[::1",
        "http://a:port/",
        "simplecache::memory://bucket/in/a",
        "zip://a::memory://bucket/in/a",
        "reference://x",
        "github://a:b@c/d",
        "data:,x",
        "local:///etc/passwd",
        "/etc/passwd",
        "",
        "memory://bucket/in/a\nb",
    ],
)
def test_other_uris_are_refused(storage: Storage, uri: str) -> None:
    for refused in (storage.check, storage.open, storage.delete, lambda uri: storage.read(uri, 9)):
        with pytest.raises(InvalidArgumentError):
            refused(uri)


@pytest.mark.parametrize(
    "uri",
    [
        "memory://bucket/into",
        "memory://bucket/in/../out",
        "memory://bucket/in/./a",
        "memory://bucket/in\\..\\out",
        "memory://other/in/a",
        "memory:///bucket/in/a",
        "memory://user@bucket/in/a",
        "memory:bucket/in/a",
        "s3://bucket/in/a",
        "http://bucket/in/a",
        "file:///bucket/in/a",
    ],
)
def test_other_buckets_and_folders_are_denied(storage: Storage, uri: str) -> None:
    with pytest.raises(PermissionDeniedError):
        storage.check(uri)
    with pytest.raises(PermissionDeniedError):
        storage.read(uri, 9)


def test_a_chain_of_file_systems_is_a_name_like_any_other(inside: Path, storage: Storage) -> None:
    (inside / "a").write_bytes(b"a")
    with pytest.raises(NotFoundError):
        storage.read(f"memory://bucket/in/x::file://{inside}/a", 9)


@pytest.mark.parametrize("prefix", ["ftp://a", "s3:", "https:///a", "https://user@a/", "file:a", "http://a/?b", ""])
def test_prefixes_that_cannot_work_are_refused(prefix: str) -> None:
    with pytest.raises(InvalidArgumentError, match="accepted: file:///"):
        Storage([prefix])


NAMES = ["0", "a-b", "a.jpg", "a/1", "a/b/c/d", "a/é", "a b", "b/%41#?&[x]*.jpg", "b/" + "n" * 200, "z/ "]


@pytest.fixture(params=["file", "memory"])
def top(request: pytest.FixtureRequest, inside: Path, storage: Storage) -> str:
    """An allowed folder with a file for each of `NAMES`, beside others that lists leave out."""
    top = f"file://{inside}/top/" if request.param == "file" else f"memory://bucket/in/{inside.parent.name}/"
    for name in (*NAMES, ".hidden", ".git/config"):
        storage.write(top + (quote(name) if request.param == "file" else name), name.encode())
    return top


def test_lists_are_in_order_and_go_on_after_any_name(top: str, storage: Storage) -> None:
    uris = list(storage.list(top))
    assert [storage.read(uri, 999).decode() for uri in uris] == sorted(NAMES)
    assert list(storage.list(top.rstrip("/"))) == uris
    for position, uri in enumerate(uris):
        assert list(storage.list(top, uri)) == uris[position + 1 :]
    storage.delete(uris[4])
    assert list(storage.list(top, uris[4])) == uris[5:]
    assert list(storage.list(top)) == uris[:4] + uris[5:]


@pytest.mark.parametrize(
    ("pattern", "listed"),
    [
        ("*", ["0", "a b", "a-b", "a.jpg"]),
        ("*.jpg", ["a.jpg"]),
        ("**/*.jpg", ["a.jpg", "b/%41#?&[x]*.jpg"]),
        ("a/*", ["a/1", "a/é"]),
        ("[az]/?", ["a/1", "a/é", "z/ "]),
        ("*/*/**", ["a/b/c/d"]),
        ("x*", []),
    ],
)
def test_patterns_list_what_matches(top: str, storage: Storage, pattern: str, listed: list[str]) -> None:
    uris = list(storage.list(top + pattern))
    assert [storage.read(uri, 999).decode() for uri in uris] == listed
    if uris:
        assert list(storage.list(top + pattern, uris[0])) == uris[1:]


def test_signs_of_patterns_stand_for_themselves_where_they_are_encoded(inside: Path, storage: Storage) -> None:
    for name in ("a*b", "aXb"):
        (inside / name).touch()
    assert list(storage.list(f"file://{inside}/a%2Ab*")) == [f"file://{inside}/a%2Ab"]


def test_large_folders_are_listed_in_pages(inside: Path, storage: Storage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zoofleet._storage.local_files._PAGE", 10)
    for number in range(95):
        (inside / f"{number:02}").touch()
    assert list(storage.list(f"file://{inside}/")) == [f"file://{inside}/{number:02}" for number in range(95)]
    assert len(list(storage.list(f"file://{inside}/", f"file://{inside}/40"))) == 54


def test_lists_do_not_leave_the_prefixes(inside: Path, storage: Storage) -> None:
    (inside / "out").symlink_to(inside.parent)
    (inside / "round").symlink_to(inside)
    (inside / "broken").symlink_to(inside / "nothing")
    os.mkfifo(inside / "pipe")
    # A link whose file is missing is listed, so that its reader learns of it.
    assert list(storage.list(f"file://{inside}/")) == [f"file://{inside}/broken"]
    for uri in (f"file://{inside}/out/", f"file://{inside.parent}/*", f"file://{inside}/../*"):
        with pytest.raises(PermissionDeniedError):
            list(storage.list(uri))
    with pytest.raises(NotFoundError):
        list(storage.list(f"file://{inside}/nothing/"))


def test_names_that_are_no_text_are_listed_and_read(inside: Path, storage: Storage) -> None:
    (inside / os.fsdecode(b"caf\xe9.jpg")).write_bytes(b"latin")
    assert [storage.read(uri, 9) for uri in storage.list(f"file://{inside}/")] == [b"latin"]


def test_writing_replaces_and_deleting_twice_is_fine(top: str, storage: Storage) -> None:
    uri = f"{top}new/folder/file"
    storage.write(uri, b"first")
    storage.write(uri, b"second")
    with storage.open(uri) as file:
        file.seek(3)
        assert file.read() == b"ond"
    storage.delete(uri)
    storage.delete(uri)
    with pytest.raises(NotFoundError):
        storage.open(uri)


def test_writing_does_not_leave_the_prefixes(inside: Path, storage: Storage) -> None:
    outside = inside.parent / "database"
    (inside / "link").symlink_to(outside)
    (inside / "up").symlink_to(inside.parent)
    for path in ("up/database", "../database", "up/new/file"):
        for act in (storage.delete, lambda uri: storage.write(uri, b"mine")):
            with pytest.raises(PermissionDeniedError):
                act(f"file://{inside}/{path}")
    # A link is replaced, and deleted, for itself.
    storage.write(f"file://{inside}/link", b"mine")
    assert (inside / "link").read_bytes() == b"mine"
    (inside / "link").unlink()
    (inside / "link").symlink_to(outside)
    storage.delete(f"file://{inside}/link")
    assert not (inside / "link").is_symlink()
    assert outside.read_bytes() == b"outside"
    assert {path.name for path in inside.parent.iterdir()} == {"data", "database"}
    for path in ("", "folder/"):
        with pytest.raises(ZoofleetError):
            storage.write(f"file://{inside}/{path}", b"mine")


@pytest.mark.slow
def test_a_writer_that_is_killed_leaves_the_old_file_or_the_new_one(inside: Path, storage: Storage) -> None:
    uri = f"file://{inside}/file"
    storage.write(uri, b"0" * 5_000_000)
    program = (
        "import sys; from zoofleet._storage.storage import Storage; storage = Storage([sys.argv[1]])\n"
        "while True:\n  for sign in (b'1', b'2'): storage.write(sys.argv[1], sign * 5_000_000); print(flush=True)"
    )
    for delay in (0.001, 0.02, 0.04, 0.05):
        with subprocess.Popen([sys.executable, "-c", program, uri], stdout=subprocess.PIPE) as writer:
            assert writer.stdout is not None
            writer.stdout.readline()
            threading.Event().wait(delay)
            writer.kill()
        data = storage.read(uri, 5_000_000)
        assert data in (b"1" * 5_000_000, b"2" * 5_000_000)
        assert list(storage.list(f"file://{inside}/")) == [uri]


def test_a_listing_does_not_end_early_if_its_folder_is_swapped(tmp_path):
    storage, top = Storage([tmp_path.as_uri()]), tmp_path / "mnt"
    for name in ("a/1", "b/2"):
        storage.write(f"{top.as_uri()}/{name}", b"")
    listing = storage.list(f"{top.as_uri()}/")
    next(listing)
    top.rename(tmp_path / "away")
    top.mkdir()
    with pytest.raises(UnavailableError, match="unmounted"):
        next(listing)


def test_many_files_are_written_by_the_rules_for_one(tmp_path: Path) -> None:
    (allowed := tmp_path / "allowed").mkdir()
    (allowed / "link").symlink_to(tmp_path)
    with Storage([allowed.as_uri()]).writing(allowed.as_uri()) as write:
        for path in ("a/1.png", "a/2.png", "b/c/3%20.png"):
            write(path, path.encode())
        for path in ("link/4.png", "../4.png", "a/..%2F..%2F4.png"):
            with pytest.raises(PermissionDeniedError):
                write(path, b"")
    written = {each.name: each.read_text() for each in tmp_path.rglob("*") if each.is_file()}
    assert written == {"1.png": "a/1.png", "2.png": "a/2.png", "3 .png": "b/c/3%20.png"}


@pytest.mark.parametrize("name", ["plain", "two%20words"])
def test_many_files_are_not_written_below_a_missing_root(tmp_path: Path, name: str) -> None:
    root = (tmp_path / "unmounted").as_uri()
    with pytest.raises(NotFoundError), Storage([tmp_path.as_uri()]).writing(f"{root}/results", root=root) as write:
        write(name, b"")
    assert not any(tmp_path.iterdir())
