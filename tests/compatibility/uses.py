"""Uses custom weights, Parquet outputs and a camera, and prints JSON: `python uses.py ADDRESS STEP...`.

It runs with the client of 0.3 or later, in a folder with `parts.pth` and `photos/`.
"""

import json
import sys
from datetime import timedelta
from pathlib import Path

from zoofleet import Classify, Client, Detect, Line, Manifest, Output, OutputFormat, StreamOutput, VideoTask

MODELS = ["shufflenet_v2_x0_5@parts", "shufflenet_v2_x0_5@int8"]
PHOTOS = Manifest(Path("photos").absolute().as_uri() + "/")


def add(client, camera):
    """Store weights in formats 1 and 2, and add a camera."""
    client.add_weights(MODELS[0], "parts.pth", categories=["bolt", "nut", "washer"])
    client.quantize_model(MODELS[0], "int8", "photos")
    task = VideoTask(Detect("ssdlite320_mobilenet_v3_large@SHAPES_V1"), lines=[Line("door", (0.5, 1.0), (0.5, 0.0))])
    output = StreamOutput(Path("outputs/cameras").absolute().as_uri(), OutputFormat.PARQUET, timedelta(seconds=2))
    return client.add_stream("door", camera, task, output=output, max_delay=10).name


def run(client, name, *earlier):
    """Run both weights on the photos, with a Parquet output, and skip what earlier outputs have."""
    uri, *done = (Path("outputs", each).absolute().as_uri() for each in (name, *earlier))
    tasks = [Classify(model, top_k=3, embed=True) for model in MODELS]
    job = client.create_job(PHOTOS, tasks, output=Output(uri, OutputFormat.PARQUET), skip_done=done)
    results = {
        f"{result.item_id} {result.model}": dict(
            zip(result.outcome.categories, result.outcome.scores.tolist(), strict=True)
        )
        for result in client.read_results(job.name)
    }
    client.wait_output(job.name)
    job = client.get_job(job.name)
    return {"results": results, "written": job.output.written_count, "skipped": sum(job.skipped.values())}


address, step, *arguments = sys.argv[1:]
with Client(address) as connection:
    print(json.dumps({"add": add, "run": run}[step](connection, *arguments)))
