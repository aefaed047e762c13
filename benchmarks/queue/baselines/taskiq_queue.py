"""taskiq with the broker on a stream, the one of taskiq-redis that acknowledges."""

import os

from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

URL = os.environ["QUEUE_URL"]
broker = RedisStreamBroker(URL).with_result_backend(RedisAsyncResultBackend(URL))
_started = False


@broker.task
async def work(payload: str) -> str:
    return payload


async def bulk(payloads):
    global _started
    if not _started:
        await broker.startup()
        _started = True
    tasks = [await work.kiq(payload) for payload in payloads]
    return [(await task.wait_result(check_interval=0.001, timeout=300)).return_value for task in tasks]


async def single(payload):
    return (await bulk([payload]))[0]
