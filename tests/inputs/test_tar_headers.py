"""The quick parser of tar headers agrees with `tarfile`, also about damage."""

import gzip
import io
import random
import tarfile

import pytest
from tests.support.scheduler.shards import spec_of

from zoofleet._inputs.formats import tar
from zoofleet._inputs.formats.choices import Choices

NAMES = [
    "1.jpg",
    "1.json",
    "./a//2.png",
    "猫.jpg",
    "caf\udce9.jpg",
    "d" * 90 + "/3" * 20 + ".jpg",
    "n" * 96 + ".jpg",
    "raw",
]


def archive(chance, dialect):
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w", format=dialect) as made:
        for _ in range(6):
            info = tarfile.TarInfo(chance.choice(NAMES))
            info.type = chance.choice([tarfile.REGTYPE] * 12 + [tarfile.DIRTYPE, tarfile.SYMTYPE])
            info.name, info.mtime = "d" if info.isdir() else info.name, chance.choice([1, 1700000000.25])
            info.size = chance.choice([0, 3, 512, 700, 2000]) if info.isfile() else 0
            made.addfile(info, io.BytesIO(chance.randbytes(info.size)))
    return buffer.getvalue()


def members(data, start):
    found = tar.read_tar(io.BytesIO(data), start, 1000, Choices(spec_of("file:///a.tar")))
    return [
        each._replace(content=type(each.content)) if isinstance(each.content, Exception) else each for each in found
    ]


@pytest.mark.slow
@pytest.mark.parametrize("dialect", [tarfile.USTAR_FORMAT, tarfile.GNU_FORMAT, tarfile.PAX_FORMAT])
def test_members_and_damage_are_those_of_tarfile(monkeypatch, dialect):
    chance = random.Random(dialect)
    for _ in range(300):
        data = archive(chance, dialect)
        at = chance.randrange(len(data.rstrip(b"\0")) + 600)
        data = chance.choice([data, data + data, data[:at], data[: at // 512 * 512], data[:at] + b"7" + data[at + 1 :]])
        data, start = chance.choice([data, gzip.compress(data, 1)]), chance.choice([0, 0, 2])
        found = members(data, start)
        with monkeypatch.context() as patch:
            patch.setattr(tar._Stream, "plain_files", lambda _: ())
            assert found == members(data, start)
