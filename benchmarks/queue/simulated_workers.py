"""Many workers in one process. Each has its own port and connections, and sleeps instead of running a model."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence

import grpc.aio

from zoofleet import _catalog
from zoofleet._serving.handlers import SERVER_OPTIONS
from zoofleet._wire.channels import CHANNEL_OPTIONS
from zoofleet._wire.levels import LEVEL
from zoofleet.v1 import fleet_pb2
from zoofleet.worker import registration

MODEL = "resnet18@random"


class SimulatedWorker:
    """A worker with a GPU that takes `item_seconds` per image."""

    def __init__(self, number: int, item_seconds: float) -> None:
        self._name = f"workers/simulated-{number}"
        self._item_seconds = item_seconds
        self._beats = 0

    def status(self) -> fleet_pb2.WorkerStatus:
        self._beats += 1  # a real worker's memory and pace differ in each heartbeat too
        status = fleet_pb2.WorkerStatus(direct_load=0, resident_bytes=2**30 + self._beats)
        milliseconds = 1000 * self._item_seconds * (1 + self._beats % 2 / 1000)
        status.loaded_models.add(model=MODEL, worker=self._name, memory_bytes=2**26, item_milliseconds=milliseconds)
        return status

    async def run(self, scheduler: str) -> None:
        server = grpc.aio.server(options=SERVER_OPTIONS)
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        worker = fleet_pb2.Worker(
            name=self._name,
            instance_id=f"port-{port}",
            address=f"127.0.0.1:{port}",
            device="cuda:0",
            builders=_catalog.all_builders(),
            max_inflight_items=256,
            memory_budget_bytes=2**34,
            serves_extended_tasks=True,
            feature_level=LEVEL,
        )
        channel = grpc.aio.insecure_channel(scheduler, (*CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", 1)))
        await registration.Registration(scheduler, channel, worker, self.status, lambda: None).run()


async def run(schedulers: Sequence[str], count: int, item_seconds: float, slowdown: float) -> None:
    """Run workers until cancelled. They are divided among the schedulers, as a load balancer would."""
    vars(registration)["_CALL_SECONDS"] *= slowdown
    async with asyncio.TaskGroup() as group:
        for number in range(count):
            group.create_task(SimulatedWorker(number, item_seconds).run(schedulers[number % len(schedulers)]))
            await asyncio.sleep(0.01)


if __name__ == "__main__":
    asyncio.run(run(*json.loads(sys.argv[1])))
