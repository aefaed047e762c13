"""Plans the ranges of a recorder's archive, whose files are selected and ordered by their names.

It takes the whole manifest to do that, so all ranges are planned at once. Later files wait for the next job.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise, zip_longest
from typing import Final

from zoofleet._inputs.cursors import SkipCounts
from zoofleet._inputs.ranges import RangeItem, pack
from zoofleet._inputs.reading.guard import WITHIN_BUDGET
from zoofleet._inputs.source import ManifestItem
from zoofleet._inputs.videos import RANGE_VIDEOS, video_name
from zoofleet._media.discovery import FileKind
from zoofleet._outputs.guard import Charge
from zoofleet._storage.calls import progress
from zoofleet._storage.storage import Storage
from zoofleet._values.recordings import TOLERANCE, clock_limits, has_time_range
from zoofleet._values.video_names import NameCheck, camera_of, named_time, order_of, series_of
from zoofleet.errors import InvalidArgumentError
from zoofleet.scheduler.config import SchedulerConfig
from zoofleet.scheduler.manifests.checkpoints import ArchiveFile, Resumption, find_resumptions
from zoofleet.scheduler.manifests.reader import ManifestReader
from zoofleet.scheduler.queue.records import JobRecord, StagedItem
from zoofleet.scheduler.reading.turns import Turns
from zoofleet.v1 import jobs_pb2, ranges_pb2

_JOINED_VIDEOS: Final = 256
"""Files per range of a joined recording."""

_FILE_BYTES: Final = 1024
"""Memory per selected file, beyond its item."""

_MAX_FILE_SECONDS: Final = 24 * 3600
"""An unreadable file that starts this long before the time range is taken to be outside it."""


def is_archive(spec: jobs_pb2.Job) -> bool:
    """Return whether the names of a video job's files decide which of them run, or in which order."""
    options = spec.tasks[0].video.recording
    return options.joined or bool(options.layout) or has_time_range(options)


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchivePlan(StagedItem):
    """All ranges of an archive, as the only entry of its reader."""

    ranges: Sequence[ranges_pb2.Range]


class ArchiveReader(ManifestReader):
    """Reads a manifest of videos to its end, and yields one `ArchivePlan`. It opens no video."""

    def __init__(self, storage: Storage, job: JobRecord, config: SchedulerConfig, turns: Turns) -> None:
        super().__init__(storage, job, config, turns)
        self._spec = job.spec
        self._options = job.spec.tasks[0].video.recording
        self._outputs = Storage(config.output_prefixes).of(job.spec.tenant)

    @property
    def skipped(self) -> SkipCounts:
        """`Job.skipped`, once the manifest is complete."""
        return self._place()[0]

    def _unread(self) -> Iterator[StagedItem]:
        if not self.first and not self.page:
            with WITHIN_BUDGET.memory("the list of its videos, which --since can shorten") as charge:
                plan = self._plan(charge)
            if plan is not None:
                yield plan

    def _plan(self, charge: Charge) -> ArchivePlan | None:
        skipped: Counter[str] = Counter()
        self._selection.counts = skipped
        cameras: dict[str, list[ArchiveFile]] = defaultdict(list)
        for file in self._files(skipped, charge):
            cameras[camera_of(file.name, self._options.layout) if self._options.joined else ""].append(file)
        if not cameras and not +skipped:
            return None
        resumptions: dict[str, list[Resumption]] = {}
        if self._options.joined:
            for files in cameras.values():
                self._order(files)
            if self._spec.output.format == jobs_pb2.Output.FORMAT_DELTA:
                resumptions = find_resumptions(self._outputs, self._spec, cameras, charge, self.choices.warn)
        chains = []
        for number, (camera, files) in enumerate(cameras.items()):
            runs = resumptions.get(camera, [Resumption(range(len(files)))])
            running = set(chain.from_iterable(run.places for run in runs))
            done = (file for place, file in enumerate(files) if place not in running)
            skipped.update(FileKind.OUTSIDE_TIME_RANGE if each.is_marginal else each.done_reason for each in done)
            chains.append(self._ranges(number, files, runs))
        skipped.update(self.listing.total.by_reason if self.listing else {})
        in_turn = [each for each in chain.from_iterable(zip_longest(*chains)) if each is not None]
        return ArchivePlan("", b"", skipped=SkipCounts(dict(+skipped)), ranges=in_turn)

    def _files(self, skipped: Counter[str], charge: Charge) -> list[ArchiveFile]:
        """Return the files that may have frames in the time range, in the manifest's order."""
        found = []
        check = NameCheck(self._options)
        for place, entry, is_marginal in self._in_range(self._typed(self._open(0)), skipped):
            if not self._options.layout:
                check.add(video_name(entry.item_id))
            if self._selection.keeps(entry):
                staged = self._stage(entry)
                charge(_FILE_BYTES + 2 * (staged.size + len(staged.item_id)))
                file = ArchiveFile.of(RangeItem(staged.item_id, staged.data, staged.status), self._options)
                found.append((place, replace(file, is_marginal=is_marginal)))
        return [file for _, file in sorted(found)]

    def _in_range(
        self, entries: Iterable[ManifestItem], skipped: Counter[str]
    ) -> Iterator[tuple[int, ManifestItem, bool]]:
        """Yield entries with their places, and whether they can only reach the time range by a rounded name."""
        options = self._options
        since, until = clock_limits(options)
        earlier: dict[str, tuple[float, list[tuple[int, ManifestItem]]]] = {}
        covered: set[str] = set()
        for place, entry in enumerate(entries):
            progress()
            time = named_time(name := video_name(entry.item_id), options)
            if time is None or options.HasField("start_time"):  # which shifts the names' times
                yield place, entry, False
            elif time >= until + TOLERANCE:
                skipped[FileKind.OUTSIDE_TIME_RANGE] += 1
            elif time > since - TOLERANCE:
                if time <= since:
                    covered.add(self._series(name))
                yield place, entry, time >= until
            else:
                # Only a series' last file before the range can reach into it. Chapters share their time.
                skipped[FileKind.OUTSIDE_TIME_RANGE] += 1
                latest, kept = earlier.setdefault(series := self._series(name), (time, []))
                if time > latest:
                    earlier[series] = time, [(place, entry)]
                elif time == latest:
                    kept.append((place, entry))
        for series, (time, kept) in earlier.items():
            skipped[FileKind.OUTSIDE_TIME_RANGE] -= len(kept)
            for place, entry in kept:
                yield place, entry, series in covered or time < since - _MAX_FILE_SECONDS

    def _series(self, name: str) -> str:
        options = self._options
        return camera_of(name, options.layout) if options.joined or options.layout else series_of(name)

    def _order(self, files: list[ArchiveFile]) -> None:
        """Sort a camera's files, unless a list without a layout states their order."""
        layout = self._options.layout
        for earlier, later in pairwise(files if self.listing is not None and not layout else ()):
            is_back = earlier.time is not None and later.time is not None and later.time < earlier.time
            if is_back and series_of(earlier.name) != series_of(later.name):
                raise InvalidArgumentError(
                    f"{earlier.name!r} and {later.name!r} seem to be from different cameras, so they are not one "
                    "recording; state what the names mean with --layout, or pass a list of the files in their order",
                    "layout",
                )
        if self.listing is not None or layout:
            files.sort(key=lambda file: order_of(file.name, layout))
        for earlier, later in pairwise(files if layout else ()):
            if earlier.time == later.time:
                raise InvalidArgumentError(
                    f"by the layout {layout!r}, {earlier.name!r} and {later.name!r} are of one camera and start at "
                    "the same time; tell them apart with {camera} in --layout, or leave one out",
                    "layout",
                )

    def _ranges(self, camera: int, files: Sequence[ArchiveFile], runs: Sequence[Resumption]) -> list[ranges_pb2.Range]:
        size = _JOINED_VIDEOS if self._options.joined else RANGE_VIDEOS
        ranges = []
        for run in runs:
            for start in range(0, len(run.places), size):
                some = [files[place] for place in run.places[start : start + size]]
                ranges.append(made := pack([file.listed for file in some]))
                made.video.marginal_ids.extend(file.name for file in some if file.is_marginal)
                made.video.start = b"" if start else run.handover
        for number, (earlier, later) in enumerate(pairwise(ranges if self._options.joined else ())):
            earlier.video.handover_name = f"files-{camera}-{number}"
            later.video.after.append(earlier.video.handover_name)
        return ranges
