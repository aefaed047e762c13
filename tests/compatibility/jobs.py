"""Creates jobs with fixed request IDs and prints them as JSON: `python jobs.py ADDRESS [--wait] NAME[=OUTPUT]...`.

It runs with the client of any release. A second run must find the jobs of the first.
"""

import io
import json
import sys
import uuid

from PIL import Image

import zoofleet
from zoofleet import Classify, ClassifyClip, Client, Detect, EstimateFlow, Segment

OTHER_TASKS = [
    Detect("ssdlite320_mobilenet_v3_large@random"),
    Segment("lraspp_mobilenet_v3_large@random"),
    ClassifyClip("r3d_18@random"),
    EstimateFlow("raft_small@random"),
]


def items():
    for shade in range(4):
        image = io.BytesIO()
        Image.new("RGB", (64, 48), (60 * shade, 200, 90)).save(image, "BMP")
        yield image.getvalue()
    yield b"not an image"


def describe(client, name, output, wait):
    options = {"tenant": "team-a", "priority": 3, "ttl": 7200.5} if name == "queued" else {}
    if output:
        options["output"] = zoofleet.Output(output)
    tasks = OTHER_TASKS if name == "cancelled" else [Classify("squeezenet1_1@random")]
    job = client.create_job(list(items()), tasks, request_id=str(uuid.uuid5(uuid.NAMESPACE_URL, name)), **options)
    if name == "cancelled" and job.end_time is None:
        client.cancel_job(job.name)
    results = {}
    if wait and name != "cancelled":
        for result in client.read_results(job.name):
            results[result.item_id] = type(result.error).__name__ if result.error else result.outcome.labels.tolist()
        if output:
            client.wait_output(job.name)
    job = client.get_job(job.name)
    return {"name": job.name, "tenant": job.tenant, "state": job.state.name, "results": results}


address, *arguments = sys.argv[1:]
with Client(address) as client:
    names = [argument.partition("=") for argument in arguments if argument != "--wait"]
    print(json.dumps({name: describe(client, name, output, "--wait" in arguments) for name, _, output in names}))
