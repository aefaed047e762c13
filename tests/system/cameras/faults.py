"""Runs misbehaving cameras on two schedulers and two workers, kills and freezes processes, and audits the records."""

import argparse
import math
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from itertools import groupby, pairwise
from pathlib import Path

from tests.support.drawn_cameras import DETECTOR
from tests.support.ports import free_port
from tests.support.rtsp_player import LOOP, RATE
from tests.support.unruly_camera import LINE, SIZES, ZONE, UnrulyCamera, center, crossings
from tests.support.waiting import block_until
from tests.system.cameras.run import Redis, Server

from zoofleet import Client, Detect, VideoTask

CAMERAS = {"h264": ("h264", 2, 50), "h265": ("hevc", 2, 50), "long-gop": ("h264", 0, 100)}
"""The codec, B-frames and GOP of each camera."""

MISBEHAVIORS = {
    "short-stall": ("stall", 0.8),
    "stall": ("stall", 3),
    "gap": ("gap", 8),
    "slip": ("slip", 4),
    "jump": ("jump", 6),
    "jump-back": ("jump", -900),
    "resize": ("resize", 4),
    "slow-clock": ("clock", 0.9),
    "bursts": ("bursts", 2),
}
"""The last two last until the camera is killed."""

OUTAGES = [f"{verb}-{part}" for part in ("camera", "worker", "scheduler") for verb in ("kill", "freeze")]
WANTED = 2
KEY_SECONDS = 4
"""Every camera has a key frame at each multiple of this."""

WATCH_SECONDS = 8
MARGIN_SECONDS = 1.0
"""An object must be seen clearly on both sides of a line, so a gap this close to a crossing hides it."""


class Cluster:
    def __init__(self, stack, folder, names):
        redis = stack.enter_context(Redis(folder / "redis"))
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        self.schedulers = [
            Server(folder / f"scheduler{number}.log", "scheduler", "--address", address, "--redis-url", redis.url)
            for number, address in enumerate(addresses)
        ]
        options = ["--scheduler", ",".join(addresses), "--uri-prefix", "rtsp://", "--uri-network", "127.0.0.1/32"]
        options += ["--device", "cpu", "--threads", "1"]
        self.workers = {name: Server(folder / f"{name}.log", "worker", "--name", name, *options) for name in "ab"}
        for server in (*self.schedulers, *self.workers.values()):
            stack.callback(server.kill)
        self.cameras = {name: stack.enter_context(UnrulyCamera(*CAMERAS[name], resizes=True)) for name in names}
        self._wait_for_servers()
        self.clients = [stack.enter_context(Client(address)) for address in addresses]
        self.client = self.clients[0]
        task = VideoTask(Detect(DETECTOR), frames_per_second=WANTED, lines=[LINE], zones=[ZONE])
        for name, camera in self.cameras.items():
            self.client.add_stream(name, camera.url, task, max_delay=3)
        block_until(
            lambda: all(each.counts and each.counts[0].zones for each in self.client.list_streams()), "nothing entered"
        )

    def _wait_for_servers(self):
        block_until(lambda: all(each.said(": ready") for each in self.schedulers), "a scheduler did not start")
        block_until(lambda: all(each.said("registered with") for each in self.workers.values()), "no worker")

    def wait_for_frames(self, since):
        def has_resumed():
            time.sleep(0.5)
            return all(each.last_frame_time.timestamp() > since for each in self.client.list_streams())

        block_until(has_resumed, "a stream did not resume")

    def misbehave(self, kind, amount):
        """Return when the fault begins, and the time of the first key frame after it."""
        at = KEY_SECONDS * math.ceil((time.time() + 0.5) / KEY_SECONDS) - 0.3
        for camera in self.cameras.values():
            camera.misbehave(kind, amount, at)
        seconds = amount if kind in ("stall", "gap", "slip") else 0
        return at, KEY_SECONDS * math.ceil((at + seconds) / KEY_SECONDS)

    def interrupt(self, verb, part):
        """Kill or freeze the cameras, or the busiest server. Return when it began, and when all streams were back."""
        if part == "camera":
            victims = list(self.cameras.values())
        elif part == "worker":
            running = Counter(each.worker.removeprefix("workers/") for each in self.client.list_streams())
            victims = [self.workers[max(self.workers, key=running.__getitem__)]]
        else:
            victims = [max(self.schedulers, key=lambda scheduler: scheduler.said(" runs on "))]
            self.client = self.clients[1 - self.schedulers.index(victims[0])]
        began = time.time()
        for victim in victims:
            getattr(victim, verb)()
        if part == "camera":
            time.sleep(3 if verb == "kill" else 12)
        else:
            self.wait_for_frames(began + 1)
        for victim in victims:
            (victim.start if verb == "kill" else victim.thaw)()
        self.wait_for_frames(time.time())
        back = time.time()
        self._wait_for_servers()
        return began, back


def zone_violations(frames):
    """Check the zone after every frame. No delay can cause these violations."""
    events, seen, expired = Counter(), 0.0, 0
    for record in frames:
        found, now = record.frame.results[0].outcome, record.time.timestamp()
        counts = found.counts
        events.update(event.type for event in counts.events if event.name == ZONE.name)
        expired += sum(event.lost and now - seen > 4.9 for event in counts.events)  # slow frames can miss it that long
        seen = now if "circle" in found.categories else seen
        totals = [
            sum(getattr(zone, key) for zone in counts.zones) for key in ("enter_count", "exit_count", "occupancy")
        ]
        if totals != [events["enter"], events["exit"], events["enter"] - events["exit"]]:
            yield f"entries, exits and occupancy are {totals} after the events {dict(events)}"
            return
    if events["exit"] > expired or not 1 <= events["enter"] <= 1 + expired:
        yield f"the parked object has the events {dict(events)}"


def time_error(record):
    """Return by how much a record is dated too late, judged by where the square is."""
    found = record.frame.results[0].outcome
    scale = 2 * found.image_size[1] / SIZES[0][0]
    middles = [((x0 + x1) / scale, (y0 + y1) / scale) for x0, y0, x1, y1 in found.boxes.tolist()]
    if not (middles := [middle for middle in middles if middle[1] < 120]):
        return 0.0
    picture = min(range(LOOP), key=lambda picture: math.dist(center(picture), middles[0]))
    return math.remainder(record.time.timestamp() - picture / RATE, LOOP / RATE)


def timing_violations(records, periods, report):
    """Check times, rates and crossings, and report them for each (fault, start, recovery, end)."""
    frames = [record for record in records if record.frame]
    ended = [each.outage for each in records if each.outage and each.outage.end_time]
    gaps = [(outage.start_time.timestamp(), outage.end_time.timestamp()) for outage in ended]
    for before, after in pairwise(frames):
        start, end = before.time.timestamp(), after.time.timestamp()
        if after.frame.dropped_frame_count:
            gaps.append((start, end))
        elif end - start > 2.5 and (start, end) not in gaps:
            yield f"{end - start:.1f} s before frame {after.frame.frame_index} are not reported"
    counted = Counter()
    for record in frames:
        now = record.time.timestamp()
        for event in record.frame.results[0].outcome.counts.events:
            if event.name == LINE.name:
                (true,) = [each for each in crossings(now - 7, now + 1) if each[1] == event.type]
                counted[true] += 1
    yield from (f"the crossing {each} is counted {count} times" for each, count in counted.items() if count > 1)
    for fault, start, recovery, end in periods:
        shown = [record for record in frames if start <= record.time.timestamp() < end]
        error = max(map(abs, map(time_error, shown)))
        later = [record.frame for record in shown if record.time.timestamp() >= recovery]
        dropped, wanted = sum(frame.dropped_frame_count for frame in later[1:]), WANTED * (end - recovery)
        true = crossings(start, end)
        missed = [at for at, direction in true if not counted[at, direction]]
        lost = [at for at in missed if not any(a - MARGIN_SECONDS <= at <= b + MARGIN_SECONDS for a, b in gaps)]
        outages = [
            f"{each.cause.name.lower()} {(each.end_time - each.start_time).total_seconds():.1f} s"
            for each in ended
            if start < each.end_time.timestamp() <= end
        ]
        report(
            f"{fault:17} then {len(later)} of {wanted:.0f} frames, {dropped} dropped; time error {error:.2f} s; "
            f"{len(true) - len(missed)} of {len(true)} crossings; outages: {', '.join(outages) or 'none'}"
        )
        if error > 1 or lost or len(later) < wanted - 2:
            yield f"{fault}: time error {error:.2f} s, {len(lost)} crossings lost outside gaps, {len(later)} frames"
    zones = [(each.time.timestamp(), zone) for each in frames for zone in each.frame.results[0].outcome.counts.zones]
    dwell, elapsed = (
        (zones[-1][1].current_dwell_seconds - zones[0][1].current_dwell_seconds),
        zones[-1][0] - zones[0][0],
    )
    report(f"dwell time {dwell:.1f} s in {elapsed:.1f} s")
    if abs(dwell - elapsed) > 1:
        yield "the dwell time is wrong"


def has_parked_object_returned(records):
    is_seen = ["circle" in each.frame.results[0].outcome.categories for each in records if each.frame]
    return sum(seen for seen, _ in groupby(is_seen)) > 1


def run(folder, names, faults, *, is_timed=True):
    """Return the violations and each camera's records. Without `is_timed`, a slow machine cannot cause any."""
    periods = []
    with ExitStack() as stack:
        cluster = Cluster(stack, folder, names)
        for fault in faults:
            is_outage = fault in OUTAGES
            start, recovery = (
                cluster.interrupt(*fault.split("-")) if is_outage else cluster.misbehave(*MISBEHAVIORS[fault])
            )
            periods.append((fault, start, recovery, recovery + WATCH_SECONDS * is_timed))
            cluster.wait_for_frames(periods[-1][-1] + 2 * is_timed)
        for _ in range(20):  # a short run may not have shown the parked object disappear and return yet
            logs = {name: list(cluster.client.read_records(name)) for name in names}
            if all(map(has_parked_object_returned, logs.values())):
                break
            cluster.wait_for_frames(time.time() + 3)
    violations = [f"{log.name} has a traceback" for log in folder.glob("*.log") if "Traceback" in log.read_text()]
    for name, records in logs.items():
        found = list(zone_violations([record for record in records if record.frame]))
        if is_timed:
            found += timing_violations(records, periods, partial(print, f"{name:9}"))
        violations += [f"{name}: {violation}" for violation in found]
    return violations, logs


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cameras", nargs="+", choices=CAMERAS, default=list(CAMERAS))
    parser.add_argument("--faults", nargs="+", choices=[*MISBEHAVIORS, *OUTAGES], default=[*MISBEHAVIORS, *OUTAGES])
    arguments = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="zoofleet-cameras-"))
    print(f"logs: {folder}", flush=True)
    sys.exit("\n".join(run(folder, arguments.cameras, arguments.faults)[0]) or None)
