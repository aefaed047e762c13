"""Streams in a real Redis whose frames a test commits itself, without a camera or a worker."""

import time

from tests.support.webhook_receiver import SECRET

from zoofleet import Detect, Line, VideoTask
from zoofleet._client.video_segments import video_tasks
from zoofleet.scheduler.streams.recorder import Recorder
from zoofleet.scheduler.streams.settings import checked_settings
from zoofleet.v1 import streams_pb2, vision_pb2

MODEL = "ssdlite320_mobilenet_v3_large@SHAPES_V1"
TASK = VideoTask(Detect(MODEL), lines=[Line("<door>", (0, 0.5), (1, 0.5))])
SOURCE = "rtsp://admin:hunter2@127.0.0.1:9/camera"


async def add(store, config, name, tenant="acme", url="", **fields):
    """Create a stream, with a webhook at `url` if given, and return its lease and its recorder."""
    asked = streams_pb2.Stream(name=f"streams/{name}", source=SOURCE, tasks=video_tasks([TASK]), **fields)
    if url:
        asked.webhook.url, asked.webhook.secret = url, SECRET
    await store.put(checked_settings(asked, tenant, None, config), create=True, update=False)
    (lease,) = await store.claim()
    return lease, Recorder(store, lease)


async def cross(recorder, *track_ids, preview=b""):
    """Commit a frame in which tracks cross the line."""
    frame = vision_pb2.FrameResults(preview=preview)
    frame.time.FromNanoseconds(time.time_ns())
    frame.latency.FromMilliseconds(120)
    counts = frame.results.add(model=MODEL).detections.counts
    for track_id in track_ids:
        counts.events.add(type=vision_pb2.COUNT_EVENT_TYPE_IN, name="<door>", category="circle", track_id=track_id)
    frame.checkpoint.counts.add().lines.add(name="<door>", category="circle", in_count=max(track_ids))
    await recorder.add(frame, "worker", 0.1)
