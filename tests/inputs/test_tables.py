"""Tables as manifests: Delta tables are read by their log, other formats are refused, and partitions are columns."""

from datetime import UTC, date, datetime

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake
from pyarrow import parquet
from tests.support.scheduler.delta_tables import checkpoint_v2, delete_by_vectors
from tests.support.scheduler.shards import Read, parquet_of
from tests.support.scheduler.tables import write_files

from zoofleet import read_output
from zoofleet._values.columns import values_of
from zoofleet.errors import InvalidArgumentError

pytestmark = pytest.mark.slow

JPEG = b"\xff\xd8\xff"
MAPPED = {"delta.columnMapping.mode": "name"}


def rows(numbers, kind):
    media = {
        "uri": [f"photos/{n}.jpg" for n in numbers],
        "content": [JPEG + bytes([n]) for n in numbers],
        "image": [{"bytes": JPEG + bytes([n]), "path": "a.jpg"} for n in numbers],
    }
    shops = [("a b/ü:%", None)[n % 2] for n in numbers]
    return pa.table({"n": numbers, kind: media[kind], "shop": shops, "day": [date(2026, 1, 2)] * len(numbers)})


def found(read):
    assert not read.errors
    return sorted(((*values_of(read.sources[key]).values(), media) for key, media in read.media.items()), key=str)


@pytest.mark.parametrize(
    ("kind", "partitions", "properties"),
    [("uri", None, {}), ("uri", ["shop", "day"], MAPPED), ("content", ["shop", "day"], {}), ("image", None, MAPPED)],
)
async def test_a_delta_table_has_the_rows_that_deltalake_reads(tmp_path, kind, partitions, properties):
    table = tmp_path / "a table"
    write_deltalake(table, rows([90, 91], kind), partition_by=partitions, configuration=properties)
    write_deltalake(table, rows(list(range(40)), kind), mode="overwrite")
    write_deltalake(table, rows([40, 41, 42], kind), mode="append")
    write_deltalake(table, rows([43], kind), mode="append")
    DeltaTable(table).delete("n = 41")
    delete_by_vectors(table, lambda n: n < 35 or n in (37, 43))
    if properties:
        checkpoint_v2(table)
    theirs = pa.table(DeltaTable(table).scan()).to_pylist()
    assert sorted(row["n"] for row in theirs) == [35, 36, 38, 39, 40, 42]
    assert sorted(read_output(table).to_pylist(), key=str) == sorted(theirs, key=str)

    read = await Read.of(tmp_path, "a%20table/", "n", "shop", "day")
    media = {n: f"a%20table/photos/{n}.jpg" if kind == "uri" else JPEG + bytes([n]) for n in range(50)}
    assert found(read) == sorted(((row["n"], row["shop"], row["day"], media[row["n"]]) for row in theirs), key=str)
    if not properties and not partitions:  # the job keeps its version
        write_deltalake(table, rows([1], kind), mode="overwrite")
    await read.check_takeovers()


async def test_a_column_that_older_files_lack_is_null(tmp_path):
    seen = datetime(2026, 1, 2, 3, tzinfo=UTC)
    write_deltalake(tmp_path / "t", pa.table({"uri": ["a.jpg"]}))
    write_deltalake(tmp_path / "t", pa.table({"uri": ["b.jpg"], "seen": [seen]}), mode="append", schema_mode="merge")
    assert found(await Read.of(tmp_path, "t/", "seen")) == [(None, "t/a.jpg"), (seen, "t/b.jpg")]
    with pytest.raises(InvalidArgumentError, match="'sku' matches 0 columns"):
        await Read.of(tmp_path, "t/", "sku")


async def test_dense_deletion_vectors(tmp_path):
    write_deltalake(tmp_path / "t", pa.table({"n": range(70_000), "uri": [f"{n}.jpg" for n in range(70_000)]}))
    delete_by_vectors(tmp_path / "t", lambda n: n % 9000)
    assert set((await Read.of(tmp_path, "t/")).media) == {f"{n}.jpg" for n in range(0, 70_000, 9000)}


async def test_images_take_their_ids_from_the_table(tmp_path):
    write_deltalake(tmp_path / "t", pa.table({"item_id": [7, 8], "image": [b"a", b"b"]}))
    assert (await Read.of(tmp_path, "t/")).media == {"7": b"a", "8": b"b"}
    write_deltalake(tmp_path / "t", pa.table({"item_id": [8], "image": [b"c"]}), mode="append")
    with pytest.raises(InvalidArgumentError, match="item_id '8' is used twice"):
        await Read.of(tmp_path, "t/")


@pytest.mark.parametrize(
    ("mark", "kind"),
    [
        ("_delta_log/00000000000000000000.json", "Delta table"),
        ("metadata/v1.metadata.json", "Iceberg"),
        ("metadata/00003-0c6b4d0e-8a5e-4b53-a1f7-6f1f0f3a9c11.metadata.json", "Iceberg"),
        (".hoodie/hoodie.properties", "Hudi"),
        ("snapshot/snapshot-1", "Paimon"),
        ("_spark_metadata/0", "Spark stream"),
    ],
)
async def test_the_files_of_a_table_are_never_read_as_plain_files(tmp_path, mark, kind):
    write_files(tmp_path / "lake/t", {mark: "{}", "data/dt=1/part-0.parquet": ""})
    (tmp_path / "lake/t/data/dt=1/part-0.parquet").write_bytes(parquet_of({"uri": ["a.jpg"]}))
    (tmp_path / "shards.txt").write_text(f"{tmp_path.as_uri()}/lake/t/data/*/*.parquet")
    names = ["lake/", "lake/t/**/*.parquet", "lake/t/data/dt=1/", "lake/{t,u}/data/*/*.parquet", "shards.txt"]
    for name in names + ["lake/t/"] * (kind != "Delta table"):
        with pytest.raises(InvalidArgumentError, match=f"/lake/t/' is .*{kind}"):
            await Read.of(tmp_path, name)


async def test_uncommitted_spark_output_is_skipped(tmp_path):
    write_files(tmp_path / "spark", {"_SUCCESS": "", "metadata/a.metadata.json": "", "_temporary/0/part-1.csv": "uri"})
    (tmp_path / "spark/part-0.parquet").write_bytes(parquet_of({"uri": ["a.jpg"]}))
    (tmp_path / "spark/_temporary/0/part-1.parquet").write_bytes(parquet_of({"uri": ["b.jpg"]}))
    for name, count in {"spark/": 2, "spark/**/*.parquet": 1}.items():
        read = await Read.of(tmp_path, name)
        assert list(read.media) == ["a.jpg"] and read.skipped["uncommitted"] == count


@pytest.mark.parametrize("kind", ["uri", "image", "csv", "json"])
async def test_hive_partitions_are_columns(tmp_path, kind):
    table = rows([0, 1], "image" if kind == "image" else "uri")
    parquet.write_to_dataset(table, tmp_path / "hive", ["shop", "day"])
    for path in list(tmp_path.glob("hive/**/*.parquet")) if kind in ("csv", "json") else ():
        (row,) = parquet.ParquetFile(path).read().to_pylist()
        text = "uri,n\n{uri},{n}" if kind == "csv" else '{{"uri": "{uri}", "n": {n}}}'
        path.with_name(f"part-0.{kind}").write_text(text.format(**row))
        path.unlink()
    read = await Read.of(tmp_path, "hive/", "n:int", "shop", "day:date")
    assert [row[:3] for row in found(read)] == [(0, "a b/ü:%", date(2026, 1, 2)), (1, None, date(2026, 1, 2))]


async def test_a_files_own_column_wins_over_its_folder(tmp_path):
    write_files(tmp_path, {"shop=old/a.csv": "uri,shop\na.jpg,new"})
    (tmp_path / "shop=old/a.parquet").write_bytes(parquet_of({"uri": ["a.jpg"], "shop": ["new"]}))
    for name in ("shop=old/a.csv", "shop=old/a.parquet"):
        assert found(await Read.of(tmp_path, name, "shop"))[0][0] == "new"
