"""RQ: `enqueue_many` in one pipeline, and workers that do not fork for each job."""

import os

from redis import Redis
from rq import Queue

queue = Queue(connection=Redis.from_url(os.environ["QUEUE_URL"]))


def work(payload):
    return payload


def _result(job):
    return job.latest_result(timeout=60).return_value


def bulk(payloads):
    return [_result(job) for job in queue.enqueue_many([Queue.prepare_data(work, (each,)) for each in payloads])]


def single(payload):
    return _result(queue.enqueue(work, payload))
