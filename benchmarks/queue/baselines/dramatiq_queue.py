"""Dramatiq: a group of messages, and the results backend in the same Redis."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

URL = os.environ["QUEUE_URL"]
broker = RedisBroker(url=URL)
broker.add_middleware(Results(backend=RedisBackend(url=URL)))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def work(payload):
    return payload


def bulk(payloads):
    sent = dramatiq.group([work.message(payload) for payload in payloads]).run()
    return list(sent.get_results(block=True, timeout=300_000))


def single(payload):
    return work.send(payload).get_result(block=True, timeout=60_000)
