"""The camera streams as the status page shows them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from zoofleet._values.counts import Counts
from zoofleet.scheduler.streams.store import StreamStore
from zoofleet.v1.streams_pb2 import Stream, StreamStatus

__all__ = ["MAX_CAMERAS", "Camera", "cameras_of"]

MAX_CAMERAS: Final = 200


@dataclass(frozen=True, slots=True)
class Camera:
    """A stream without its secrets, and whether it has an annotated frame."""

    stream: Stream
    has_preview: bool

    @property
    def name(self) -> str:
        """The name without `streams/`."""
        return self.stream.name.removeprefix("streams/")

    @property
    def state(self) -> str:
        """The state as a word, such as `running`."""
        return StreamStatus.State.Name(self.stream.status.state).removeprefix("STATE_").lower()

    @property
    def counts(self) -> list[tuple[str, str]]:
        """The name and totals of each line and zone, task by task."""
        totals = [Counts.from_proto(counts).summaries() for counts in self.stream.status.counts]
        return [
            (region.name, totals[place].get(region.name, "0") if place < len(totals) else "0")
            for place, task in enumerate(self.stream.tasks)
            for regions in (task.video.lines, task.video.zones)
            for region in regions
        ]


async def cameras_of(streams: StreamStore, tenant: str) -> list[Camera]:
    """Return a tenant's first `MAX_CAMERAS` cameras by name, or those of all tenants for an empty one."""
    found = await streams.list(tenant, limit=MAX_CAMERAS)
    previews = await streams.have_previews(found)
    return [Camera(stream.to_proto(), has_preview) for stream, has_preview in zip(found, previews, strict=True)]
