"""arq: many jobs at once in a worker, which looks for work every 5 ms rather than every 500."""

import asyncio
import os

from arq import create_pool
from arq.connections import RedisSettings

SETTINGS = RedisSettings.from_dsn(os.environ["QUEUE_URL"])
POLL = 0.005
_pool = None


async def work(_, payload):
    return payload


class WorkerSettings:
    functions = (work,)
    redis_settings = SETTINGS
    max_jobs = 200
    poll_delay = POLL


async def _result(job):
    # job.result() of this version gives jobs up that are between its queue and their result.
    while (info := await job.result_info()) is None:  # noqa: ASYNC110
        await asyncio.sleep(POLL)
    return info.result


async def bulk(payloads):
    global _pool
    _pool = _pool or await create_pool(SETTINGS)
    jobs = [await _pool.enqueue_job("work", payload) for payload in payloads]
    return [await _result(job) for job in jobs]


async def single(payload):
    return (await bulk([payload]))[0]
