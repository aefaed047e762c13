"""The client of a queue, in a process of its own: does what its standard input says, and answers in JSON.

`bulk N` sends N items at once and collects their results; `single N` sends N items one after the other, each once the
result of the one before is there. The queue is a module with `bulk(payloads)` and `single(payload)`, both of which
return results and may be coroutines.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import json
import sys
import time
from typing import Any

PAYLOAD = "x" * 64


async def main() -> None:
    """Answer what standard input says. All in one event loop, which costs much where each item begins it anew."""
    queue = importlib.import_module(sys.argv[1])

    async def call(function: Any, argument: Any) -> Any:
        result = function(argument)
        return await result if inspect.isawaitable(result) else result

    print(json.dumps("ready"), flush=True)
    for line in sys.stdin:
        way, count = line.split()
        seconds = []
        if way == "bulk":
            payloads = [PAYLOAD] * int(count)
            started = time.perf_counter()
            results = await call(queue.bulk, payloads)
            seconds.append(time.perf_counter() - started)
        else:
            results = []
            for _ in range(int(count)):
                started = time.perf_counter()
                results.append(await call(queue.single, PAYLOAD))
                seconds.append(time.perf_counter() - started)
        if len(results) != int(count) or not all(results):
            raise SystemExit(f"{len(results)} results of {count}, or one is missing")
        print(json.dumps(seconds), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
