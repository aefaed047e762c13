"""Runs in a client pod: jobs and direct calls until stdin closes. Fails on any error, or a missing or double result."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from PIL import Image

from zoofleet import Classify, Client, Item

MODEL = "squeezenet1_1@random"
IMAGE = Image.radial_gradient("L")
stop = threading.Event()


def run_job(client):
    ids = [f"{number:02}" for number in range(40)]
    job = client.create_job([Item(IMAGE, each) for each in ids], [Classify(MODEL)])
    results = list(client.read_results(job.name))
    assert sorted(result.item_id for result in results) == ids
    assert not [result for result in results if isinstance(result.outcome, Exception)]


def call(client):
    client.classify(IMAGE, model=MODEL)


def repeat(action, client):
    count = 0
    while not stop.wait(0.5):
        action(client)
        count += 1
    return count


with Client("zoofleet:50051") as client, ThreadPoolExecutor() as threads:
    run_job(client)
    loops = [threads.submit(repeat, action, client) for action in (run_job, call)]
    print("started", flush=True)
    sys.stdin.read()
    stop.set()
    print(*(loop.result() for loop in loops))
