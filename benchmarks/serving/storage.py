"""Measures jobs whose items are on S3 and on HTTPS servers that answer after 100 ms, with the no-op model.

Each case is one job on a real scheduler, Redis and worker. The servers run in this process
(`benchmarks/harness/slow_server.py`), so the "client" CPU time includes theirs.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import ssl
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import psutil
import trustme
from benchmarks.harness.machine import Machine
from benchmarks.harness.noop_model import MODEL, SCHEDULER, free_port, process_seconds, start
from benchmarks.harness.slow_server import Site, s3_environment, serving

from zoofleet import AsyncClient, Classify, Manifest, Uri
from zoofleet._local.redis_server import RedisServer

_CASES = {
    "s3": "a bucket with one folder for each object, listed by the scheduler",
    "https": "URLs on one server",
    "throttled": "URLs on a server that allows 20 requests/s",
}


async def measure(
    case: str, client: AsyncClient, items: Manifest | list[Uri], site: Site, processes: dict[str, psutil.Process]
) -> None:
    """Run a job, and print its row."""
    before = {role: process_seconds(process) for role, process in processes.items()}
    began = time.perf_counter()
    job = await client.create_job(items, [Classify(MODEL)])
    results = [(time.perf_counter(), result.error) async for result in client.read_results(job.name)]
    errors = [error for _, error in results if error is not None]
    cpu = [(process_seconds(process) - before[role]) / len(results) * 1e3 for role, process in processes.items()]
    cells = [
        case,
        len(results),
        len(errors),
        f"{results[0][0] - began:.1f}",
        f"{len(results) / (results[-1][0] - began):.0f}",
        *(site.counts[name] for name in ("requests", "listings", "refused", "connections", "peak")),
        " / ".join(f"{milliseconds:.2f}" for milliseconds in cpu),
    ]
    print(f"| {' | '.join(map(str, cells))} |", *errors[:1], flush=True)


async def run(arguments: argparse.Namespace) -> None:
    """Start the servers and the cluster, and measure each case."""
    keys = [f"deep/{number:07}/image.jpg" for number in range(arguments.items)]
    with tempfile.TemporaryDirectory(prefix="zf-storage-") as name, ExitStack() as stack:
        folder = Path(name)
        authority, tls = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert("127.0.0.1").configure_cert(tls)
        authority.cert_pem.write_to_path(str(folder / "ca.pem"))
        body = os.urandom(arguments.bytes)
        sites = {case: stack.enter_context(serving(Site(keys, body, arguments.latency), tls)) for case in _CASES}
        sites["throttled"].rate = 20
        trust = dict.fromkeys(("SSL_CERT_FILE", "AWS_CA_BUNDLE"), str(folder / "ca.pem"))
        os.environ.update(s3_environment(sites["s3"].url) | trust | {"no_proxy": "127.0.0.1"})

        address = f"127.0.0.1:{free_port()}"
        allowed = {"uri_prefixes": ["s3://bucket", sites["https"].url, sites["throttled"].url]}
        redis = stack.enter_context(RedisServer(folder / "redis"))
        settings = json.dumps({"address": address, "redis_url": redis.url, **allowed})
        scheduler = start(stack, ["-c", SCHEDULER, settings], folder / "scheduler.log")
        settings = json.dumps({"schedulers": [address], "address": f"127.0.0.1:{free_port()}", "seconds": 0, **allowed})
        worker = start(stack, ["-m", "benchmarks.harness.noop_model", "--worker", settings], folder / "worker.log")
        processes = {
            "worker": worker,
            "scheduler": scheduler,
            "Redis": psutil.Process(redis.pid),
            "client": psutil.Process(),
        }

        print(
            "| case | results | errors | first result, s | items/s | requests | listings | refused | connections ",
            end="",
        )
        print(f"| peak requests | CPU ms per item: {' / '.join(processes)} |\n{'| --- ' * 11}|")
        async with AsyncClient(address) as client:
            await client.wait_ready(300)
            # Loads the model, and the S3 libraries in both the scheduler and the worker.
            job = await client.create_job(Manifest(f"s3://bucket/deep/{0:06}?/*"), [Classify(MODEL)])
            async for _ in client.read_results(job.name):
                pass
            sites["s3"].counts.clear()
            for case in arguments.cases:
                urls = [Uri(f"{sites[case].url}/bucket/{key}") for key in keys]
                await measure(
                    case, client, Manifest("s3://bucket/deep/") if case == "s3" else urls, sites[case], processes
                )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    described = "; ".join(f"{case}: {text}" for case, text in _CASES.items())
    parser.add_argument("--cases", nargs="+", choices=_CASES, default=["s3", "https"], help=described)
    parser.add_argument("--items", type=int, default=8000)
    parser.add_argument("--bytes", type=int, default=12_500, help="size of an item")
    parser.add_argument("--latency", type=float, default=0.1, help="seconds before each response")
    arguments = parser.parse_args()
    print(f"On: {Machine.here()}\n")
    asyncio.run(run(arguments))


if __name__ == "__main__":
    main()
