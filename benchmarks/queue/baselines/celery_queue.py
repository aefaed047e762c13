"""Celery: a larger prefetch for short tasks, as its guide to optimizing says. Its `chunks` would share one result."""

import os

from celery import Celery, group

URL = os.environ["QUEUE_URL"]
app = Celery("queue", broker=URL, backend=URL)
app.conf.update(worker_prefetch_multiplier=128, broker_connection_retry_on_startup=True)


@app.task
def work(payload):
    return payload


def bulk(payloads):
    return group(work.s(payload) for payload in payloads).apply_async().get(timeout=300)


def single(payload):
    return work.delay(payload).get(timeout=60)
