"""The Helm values of docs/kubernetes.md, for `scripts/try-images`.

`python -m tests.installs.manual_values scheduler|worker` prints that pod's variables, without TLS. With `job`, it runs
a job of ranges between the guide's buckets, on the cluster at ZOOFLEET_ADDRESS and the S3 server at AWS_ENDPOINT_URL.
"""

import sys
import tempfile
from pathlib import Path

import fsspec
import yaml
from demo import dataset
from tests.installs.scenario import CLASSIFIER, IMAGES, TIMEOUT
from tests.support.kubernetes.renderings import find, guide_files, helm
from tests.support.scheduler.shards import tar_of

from zoofleet import Classify, Client, JobMode, JobState, Manifest, Output, OutputFormat, read_output

VALUES = guide_files()["values.yaml"]
SHARDS = 80


def print_variables(program):
    documents = helm(VALUES, "--set=insecure=true,tls.enabled=false")
    for name, value in find(documents, "ConfigMap", f"zoofleet-{program}")["data"].items():
        print(f"{name}={value}")


def run_job():
    storage, bucket = yaml.safe_load(VALUES)["storage"], fsspec.filesystem("s3")
    source, target = storage["read"][0], storage["write"][0]
    bucket.mkdir(source)
    bucket.mkdir(target)
    with tempfile.TemporaryDirectory() as folder:
        dataset.write_classes(Path(folder), 1, IMAGES)
        shard = tar_of(
            {f"{path.parent.name}/{path.name}": path.read_bytes() for path in Path(folder).glob("classes/*/*")}
        )
    bucket.pipe({f"{source}{number}.tar": shard for number in range(SHARDS)})
    with Client() as client:
        output = Output(f"{target}table", OutputFormat.DELTA)
        job = client.create_job(Manifest(f"{source}*.tar"), [Classify(f"{CLASSIFIER}@own")], output=output)
        job = client.wait_output(job.name, timeout=TIMEOUT)
    assert (job.state, job.mode, job.error_count, job.warnings) == (JobState.SUCCEEDED, JobMode.RANGES, 0, ()), job
    rows = read_output(output.uri).to_pylist()
    right = sum(row["categories"][0] == Path(row["item"]).parent.name for row in rows)
    assert len({row["item"] for row in rows}) == len(rows) == SHARDS * IMAGES and right >= SHARDS * (IMAGES - 1)
    print(f"    {len(rows)} rows, {right} with the right class")


if __name__ == "__main__":
    if sys.argv[1] == "job":
        run_job()
    else:
        print_variables(sys.argv[1])
