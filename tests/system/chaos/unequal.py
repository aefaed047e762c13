"""Sources of numbered images, and the check that exit code 0 means one right row for each."""

import io
import re
import subprocess

from PIL import Image
from tests.support.forked import PYTHON
from tests.support.range_cluster import CLASSIFIER
from tests.support.scheduler.shards import parquet_of, tar_of
from tests.support.waiting import block_until

from zoofleet import Classify, JobMode, Manifest, Output, OutputFormat, read_output

SOURCES = {
    "folder": "folder/",
    "list": "list.txt",
    "tar": "tar/*.tar",
    "tar.gz": "tar.gz/*.tar.gz",
    "parquet": "parquet/*.parquet",
}
FORMATS = (OutputFormat.PARQUET, OutputFormat.DELTA, OutputFormat.JSONL)
MODES = {JobMode.RANGES: ("--manifest-window", "32"), JobMode.ITEMS: ("--chunk-items", "4")}
COUNT, SHARDS = 120, 12
NUMBERS = range(1, COUNT + 1)


def image(number):
    """Return a PNG whose label is the number. All have one size, so that only a checksum tells them apart."""
    Image.new("L", (number, 8)).save(buffer := io.BytesIO(), "PNG")
    return buffer.getvalue().ljust(200, b"\0")


def files_of(shift=0):
    """Return all sources' files by path. With a shift, every image is another one."""
    images = {f"n{number:04}.png": image(number + shift) for number in NUMBERS}
    files = {f"folder/{name}": data for name, data in images.items()}
    files["list.txt"] = "\n".join(files).encode()
    for shard in range(SHARDS):
        members = dict(list(images.items())[shard::SHARDS])
        cells = [{"bytes": data, "path": name} for name, data in members.items()]
        files[f"tar/{shard:02}.tar"] = tar_of(members)
        files[f"tar.gz/{shard:02}.tar.gz"] = tar_of(members, "w:gz")
        files[f"parquet/{shard:02}.parquet"] = parquet_of({"item_id": list(members), "image": cells})
    return files


def write_files(folder, files):
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)


def wait_for_workers(client, *names):
    wanted = {f"workers/{name}" for name in names}
    block_until(lambda: {each.name for each in client.list_workers()} == wanted, f"the workers {names}")


def submit(client, root, source, folder, output_format=OutputFormat.JSONL):
    manifest = Manifest(f"{root}/{SOURCES[source]}")
    return client.create_job(manifest, [Classify(CLASSIFIER)], output=Output(folder.as_uri(), output_format))


def labels_in(job):
    """Return each row's number, from its item's name, with its label or None."""
    rows = read_output(job.output.uri, columns=["item", "labels"]).to_pylist()
    return sorted((int(re.search(r"n(\d{4})\.png", row["item"])[1]), (row["labels"] or [None])[0]) for row in rows)


def watch(cluster, job):
    """Return how `jobs watch` has ended. If its exit code is 0, the output must be right at that moment."""
    command = [PYTHON, "-m", "zoofleet", "jobs", "watch", job.name, "--address", cluster.addresses[0]]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    if ended.returncode == 0:
        assert labels_in(job) == [(number, number) for number in NUMBERS]
    return ended


def finish(cluster, client, job):
    """Return a job once it has succeeded with the right rows."""
    ended = watch(cluster, job)
    assert ended.returncode == 0, (job.manifest_uri, ended.stdout, ended.stderr)
    return client.get_job(job.name)
