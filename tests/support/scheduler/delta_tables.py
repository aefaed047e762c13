"""Features of Delta tables that Spark writes and `deltalake` only reads, written by the protocol's description."""

import base64
import json
import string
import struct
import uuid
import zlib
from urllib.parse import unquote

import pyarrow as pa
from deltalake import DeltaTable
from pyarrow import parquet

_Z85 = str.maketrans(
    string.digits + string.ascii_uppercase + string.ascii_lowercase + "!#$%&()*+-;<=>?@^_`{|}~",
    string.digits + string.ascii_lowercase + string.ascii_uppercase + ".-:+=^!/*?&<>()[]{}@%$#",
)


def _z85(data):
    return base64.b85encode(data, pad=True).decode().translate(_Z85)


def _actions(folder):
    return [
        json.loads(line)
        for log in sorted(folder.glob("_delta_log/*[0-9].json"))
        for line in log.read_text().splitlines()
    ]


def commit(folder, *actions):
    path = folder / f"_delta_log/{DeltaTable(folder).version() + 1:020d}.json"
    path.write_text("".join(json.dumps(action) + "\n" for action in actions))


def _enable(folder, feature):
    old = DeltaTable(folder).protocol()
    features = sorted({feature, *(old.reader_features or ["columnMapping"] * (old.min_reader_version == 2))})
    versions = {"minReaderVersion": 3, "minWriterVersion": 7}
    commit(folder, {"protocol": versions | {"readerFeatures": features, "writerFeatures": features}})


def _live(folder):
    files = {}
    for action in _actions(folder):
        if "remove" in action:
            del files[action["remove"]["path"]]
        if "add" in action:
            files[action["add"]["path"]] = action["add"]
    return list(files.values())


def _bitmap(rows):
    """A Roaring bitmap with array containers, or bitmap containers above 4,096 rows."""
    blocks = {}
    for row in rows:
        blocks.setdefault(row >> 16, []).append(row & 0xFFFF)
    head, offsets, body = struct.pack("<II", 12346, len(blocks)), b"", b""
    for key, lows in blocks.items():
        head += struct.pack("<HH", key, len(lows) - 1)
        offsets += struct.pack("<I", 8 + 8 * len(blocks) + len(body))
        is_dense = len(lows) > 4096
        body += sum(1 << n for n in lows).to_bytes(8192, "little") if is_dense else struct.pack(f"<{len(lows)}H", *lows)
    return struct.pack("<IQI", 1681511377, 1, 0) + head + offsets + body


def delete_by_vectors(folder, is_deleted, column=0):
    """Delete the rows whose value in a column `is_deleted`, alternately by a vector in a file and in the log."""
    _enable(folder, "deletionVectors")
    for number, add in enumerate(_live(folder)):
        values = parquet.ParquetFile(folder / unquote(add["path"])).read().column(column).to_pylist()
        if not (rows := [row for row, value in enumerate(values) if is_deleted(value)]):
            continue
        data, name = _bitmap(rows), uuid.uuid4()
        vector = {"storageType": "i", "pathOrInlineDv": _z85(data), "sizeInBytes": len(data), "cardinality": len(rows)}
        if number % 2 == 0:
            stored = b"\1" + len(data).to_bytes(4) + data + zlib.crc32(data).to_bytes(4)
            (folder / f"deletion_vector_{name}.bin").write_bytes(stored)
            vector |= {"storageType": "u", "pathOrInlineDv": _z85(name.bytes), "offset": 1}
        removal = {"path": add["path"], "dataChange": True, "deletionTimestamp": 1}
        commit(folder, {"remove": removal}, {"add": add | {"deletionVector": vector}})


def checkpoint_v2(folder):
    """Replace the log with a V2 checkpoint in JSON, whose files are in a sidecar."""
    _enable(folder, "v2Checkpoint")
    version, log, actions = DeltaTable(folder).version(), folder / "_delta_log", _actions(folder)
    vector = [("storageType", pa.string()), ("pathOrInlineDv", pa.string()), ("offset", pa.int32())]
    vector += [("sizeInBytes", pa.int32()), ("cardinality", pa.int64())]
    fields = [("path", pa.string()), ("partitionValues", pa.map_(pa.string(), pa.string())), ("size", pa.int64())]
    fields += [("modificationTime", pa.int64()), ("dataChange", pa.bool_()), ("stats", pa.string())]
    added = pa.array(_live(folder), pa.struct([*fields, ("deletionVector", pa.struct(vector))]))
    (sidecar := log / "_sidecars" / f"{uuid.uuid4()}.parquet").parent.mkdir()
    parquet.write_table(pa.table({"add": added}), sidecar)
    kept = [next(each for each in reversed(actions) if kind in each) for kind in ("protocol", "metaData")]
    kept += [{"checkpointMetadata": {"version": version}}, *(each for each in actions if "txn" in each)]
    kept += [{"sidecar": {"path": sidecar.name, "sizeInBytes": sidecar.stat().st_size, "modificationTime": 1}}]
    for old in sorted(log.glob("*.json"))[:-1]:
        old.unlink()
    (log / f"{version:020d}.checkpoint.{uuid.uuid4()}.json").write_text("".join(json.dumps(a) + "\n" for a in kept))
