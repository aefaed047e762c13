"""Outputs whose files a tenant has replaced with ones that expand."""

import json
import os
from functools import partial

import numpy as np
import pyarrow as pa
import pytest
from deltalake import DeltaTable
from pyarrow import parquet

from zoofleet._inputs.reading.budget import Account, MemoryBudget
from zoofleet._inputs.reading.guard import WITHIN_BUDGET
from zoofleet._outputs.base import RecordSpec
from zoofleet._outputs.delta.log import read_snapshot
from zoofleet._outputs.earlier_outputs import read_output
from zoofleet._storage.storage import Storage
from zoofleet.errors import FailedPreconditionError, InvalidArgumentError
from zoofleet.scheduler.manifests.output_files import open_output
from zoofleet.scheduler.outputs.amend import _without
from zoofleet.scheduler.outputs.delta.table import Table
from zoofleet.scheduler.outputs.folder import Folder

pytestmark = pytest.mark.slow

MIB = 1024 * 1024
COMPACT = {"compression": "zstd", "write_statistics": False, "dictionary_pagesize_limit": 2**30}


@pytest.fixture
def limited():
    account = Account(MemoryBudget(160 * MIB), "a")
    yield account.run
    account.close()
    assert account.budget.used == 0


@pytest.fixture
def table(tmp_path):
    table = Table(Folder(Storage([tmp_path.as_uri()]), tmp_path.as_uri()), RecordSpec())
    table.ensure()
    rows = pa.RecordBatch.from_pylist([{"item": "a", "model": "m", "_key": "a" * 32}], table.schema)
    table.commit("a", lambda _, change: change.added.append(table.write_file([rows], "part")))
    return table


def repeated(value, count):
    return pa.DictionaryArray.from_arrays(np.zeros(count, np.int32), [value])


def entries_in(folder):
    opener = partial(open_output, Storage([folder.as_uri()]))
    return [each for block in read_output(folder.as_uri(), opener, "it", WITHIN_BUDGET) for each in block.entries()]


def replace_column(folder, name, values):
    (path,) = folder.glob("*.parquet")
    rows = parquet.read_table(path).take([0] * len(values))
    parquet.write_table(rows.set_column(rows.schema.get_field_index(name), name, values), path, **COMPACT)


@pytest.mark.parametrize("size", [30 * MIB, 100 * MIB], ids=["row", "page"])
def test_a_data_file_that_does_not_fit_is_refused(table, tmp_path, limited, size):
    replace_column(tmp_path, "_key", pa.array(["a" * size]))
    for work in (lambda: table.check(rows=True), lambda: entries_in(tmp_path)):
        with pytest.raises(InvalidArgumentError, match="--reader-memory-bytes"):
            limited(work)


def test_a_dictionary_is_expanded_a_few_rows_at_a_time(table, tmp_path, limited):
    replace_column(tmp_path, "source", repeated("a" * MIB, 200))

    def sizes():
        with read_snapshot(table.folder.open, table.folder.list, WITHIN_BUDGET) as snapshot:
            return [(batch.num_rows, batch.nbytes) for batch in snapshot.batches(snapshot.files[0])]

    rows, sizes = zip(*limited(sizes), strict=True)
    assert sum(rows) == 200 and sum(sizes) > 200 * MIB and max(sizes) <= 4 * MIB


def test_a_checkpoint_that_expands_is_refused(table, tmp_path, limited):
    DeltaTable(tmp_path).create_checkpoint()
    assert [entry.name for entry in limited(lambda: entries_in(tmp_path))] == ["a"]
    (path,) = tmp_path.glob("_delta_log/*.checkpoint.parquet")
    actions = parquet.read_table(path)
    parquet.write_table(actions.append_column("x", repeated("a" * 2 * MIB, len(actions))), path, **COMPACT)
    with pytest.raises(FailedPreconditionError, match="its log needs more than"):
        limited(table.check)


@pytest.mark.parametrize(("files", "columns"), [(0, 30_000), (50_000, 0), (2000, 1000)])
def test_a_log_that_does_not_fit_is_refused(table, tmp_path, limited, files, columns):
    fields = [{"name": f"c{index}", "type": "long", "nullable": True, "metadata": {}} for index in range(columns)]
    actions = [{"metaData": {"schemaString": json.dumps({"type": "struct", "fields": fields})}}]
    actions += [{"add": {"path": f"{index}.parquet"}} for index in range(files)]
    (tmp_path / "_delta_log" / f"{2:020d}.json").write_text("\n".join(map(json.dumps, actions)))
    for work in (table.check, lambda: entries_in(tmp_path)):
        with pytest.raises(FailedPreconditionError, match=r"its log needs more than .*--reader-memory-bytes"):
            limited(work)


def test_the_videos_of_a_results_file_count_against_the_budget(tmp_path, limited):
    rows = ({"video": f"{index}" + "a" * 500_000, "model": "m", "frame": 0} for index in range(90))
    (tmp_path / "results.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    with pytest.raises(FailedPreconditionError, match="its videos"):
        limited(lambda: entries_in(tmp_path))


def test_a_huge_file_of_an_output_is_not_read(table, tmp_path, limited):
    (tmp_path / "manifest.json").touch()
    os.truncate(tmp_path / "manifest.json", 500 * MIB)
    with pytest.raises(FailedPreconditionError, match=r"manifest\.json needs more than"):
        limited(table.folder.manifest)
    assert not table.folder.create("manifest.json", b"\0")


def test_a_part_is_amended_across_batches(table, limited):
    error = {"type": "InternalError", "message": ""}
    rows = [
        {"item": f"{index}", "error": None if index % 2 else error, "pixels": [("a", index)]} for index in range(3000)
    ]
    part, buffer = pa.Table.from_pylist(rows, table.schema), pa.BufferOutputStream()
    parquet.write_table(part, buffer)
    stored = buffer.getvalue().to_pybytes()
    data, errors = limited(lambda: _without("part.parquet", stored, lambda row: row["item"] == "2000"))
    assert errors == 1499
    assert parquet.read_table(pa.BufferReader(data)).equals(pa.concat_tables([part[:2000], part[2001:]]))
