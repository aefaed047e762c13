"""Decoding of a video of which few frames are wanted: what these do not need is not decoded."""

from __future__ import annotations

import math
from bisect import bisect_right, insort
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, Final

from av.codec.hwaccel import HWAccel
from av.container import InputContainer
from av.packet import Packet
from av.video.frame import VideoFrame

from zoofleet._media.video.arriving import ArrivingVideo
from zoofleet._media.video.references import MPEG_CODECS, LossDetector, is_disposable
from zoofleet._media.video.segments import CHECKED_KEYS, Codec, is_predictable, stands_alone
from zoofleet._media.video.times import Times
from zoofleet._media.video.videos import VideoReader

__all__ = ["SparseReader"]

_MOST_HELD_BYTES: Final = 16 * 1024 * 1024
"""Bytes of packets that wait to be wanted. Where there are more, they are decoded all the same."""


class SparseReader(VideoReader):
    """Decodes a video as `VideoReader` does, and gives equal frames, but may leave out those that nobody wants.

    Packets wait until it is known which frames they give. They are decoded once one of these is wanted, and dropped
    where a key frame comes first, at which the decoder can begin anew. Unwanted B-frames that no other frame refers to
    are skipped.

    That a packet gives a frame, and which one, follows from its times, counted on from a key frame that has come out of
    the decoder. Where packets do not say enough, are damaged or follow a lost reference frame, all are decoded up to
    the next such frame.

    Args:
        file: the encoded video, seekable or still arriving, which the caller closes after the reader; or the URL of a
            live source on this machine.
        max_pixels: number of pixels that a frame may have at most.
        hardware: what decodes the codecs that it knows; None for FFmpeg's own decoders.
        wanted: says whether a frame is wanted. It is asked in order, but not about all frames that come.
        stream: as for `VideoReader`.

    Raises:
        InvalidMediaError: FFmpeg cannot read the file as a video, or the live source refuses.
        ItemTooLargeError: the frames have more than `max_pixels` pixels.
        UnavailableError: the live source does not play.
    """

    def __init__(
        self,
        file: BinaryIO | ArrivingVideo | str,
        max_pixels: int,
        hardware: HWAccel | None,
        wanted: Callable[[Times], object],
        *,
        stream: int | None = None,
    ) -> None:
        super().__init__(file, max_pixels, hardware, stream=stream)
        self._want(wanted)

    def _want(self, wanted: Callable[[Times], object]) -> None:
        self._wanted = wanted
        self._is_regular = is_predictable(self._stream, MPEG_CODECS)
        self._key_count = 0
        """Key frames that were found to need no others."""
        self._undecided: list[tuple[int, bool]] = []
        """Times of frames, in order, and whether each is a key frame."""
        self._next_index: int | None = None
        """The index of the first of them. None where it is not known, and all packets are decoded."""
        self._last_decided = -math.inf
        self._last_given = -math.inf
        """The time of the last frame that has come out of the decoder."""
        self._held: deque[Packet[Any]] = deque()
        """Packets that wait."""
        self._held_bytes = 0
        self._awaited: int | None = None
        """The time of a wanted frame that has not come out of the decoder yet."""
        self._entry: tuple[int, int] | None = None
        """The time and index of the first packet that waits, where those before it were dropped."""
        self._entered: tuple[int, int] | None = None
        """The same of the packet that the decoder has begun anew with, until its frame comes out."""
        self._wanted_times: set[int] = set()
        """The times of wanted frames whose packets the decoder has not had yet."""
        self._last_fed = -math.inf
        """The latest time among the packets that the decoder has had since frames are counted by their times."""
        self._omitted: list[int] = []
        """The times of skipped frames, in order. Each is counted when a later frame comes out of the decoder."""

    def skip(self) -> None:
        """Skip as `VideoReader` does, unless only wanted frames are decoded anyway."""
        if self._next_index is None:
            super().skip()

    def _packets(self, container: InputContainer) -> Iterator[Packet[Any] | str]:
        """Yield the packets that are to be decoded."""
        context = self._stream.codec_context
        losses = LossDetector(context.codec.canonical_name, context.extradata)
        for packet in super()._packets(container):
            if isinstance(packet, str) or (
                packet.size and (losses.follows_loss(packet) or not self._says_enough(packet))
            ):
                self._lose_count()
                yield from self._due()
                yield packet
                continue
            if not packet.size and self._timeline.may_lack_pts:
                self._lose_count()
            if packet.size:
                self._held.append(packet)
                self._held_bytes += packet.size
                if not packet.is_discard:
                    insort(self._undecided, (packet.pts or 0, packet.is_keyframe))
            # No frame is shown before it is decoded. The packet without data is the end.
            limit = packet.dts if packet.size else math.inf
            while self._next_index is not None and self._undecided and self._undecided[0][0] <= (limit or 0):
                self._decide(self._next_index, *self._undecided.pop(0))
                yield from self._due()
            yield from self._due()
            if not packet.size:
                if self._held:  # without these, the frames that the decoder holds back would get wrong indexes
                    context.flush_buffers()
                yield packet
        if self._next_index is not None:
            self.decoded_count = self._next_index - self.skipped_count

    def _says_enough(self, packet: Packet[Any]) -> bool:
        """Return whether it follows from a packet which frame it gives."""
        return (
            self._is_regular
            and packet.pts is not None
            and packet.pts > self._last_decided
            and (packet.dts is not None or self._next_index is None)
            and not self._timeline.has_jumped
            and not packet.is_corrupt
            and not packet.has_sidedata("new_extradata")
        )

    def _lose_count(self) -> None:
        """Have all packets decoded until the index of a key frame is known."""
        self._undecided.clear()
        self._next_index = self._awaited = None
        self._last_decided = self._last_fed = -math.inf
        self._wanted_times.clear()

    def _due(self) -> Iterator[Packet[Any]]:
        """Yield the packets that wait no longer."""
        if self._held_bytes > _MOST_HELD_BYTES:
            self._lose_count()
        while self._held and (self._next_index is None or self._awaited is not None):
            time = self._held[0].pts or 0
            may_skip = self._entry is None and self._may_skip(self._held[0], time)
            if may_skip and time > self._last_decided:
                return  # the next packets tell whether it is wanted
            packet = self._held.popleft()
            self._held_bytes -= packet.size
            if self._entry is not None:
                context = self._stream.codec_context
                depth = context.reorder_depth  # which some decoders only learn from the frames
                context.flush_buffers()
                context.reorder_depth = depth
                self._entered, self._entry = self._entry, None
                self._omitted.clear()
            if self._next_index is not None and not packet.is_discard:
                self._last_fed = max(self._last_fed, time)
            if may_skip and time not in self._wanted_times:
                insort(self._omitted, time)
                # The decoder still reads the packet's supplemental information, which later frames may need.
                self._stream.codec_context.skip_frame = "NONREF"
                yield packet
                self._stream.codec_context.skip_frame = "DEFAULT"
            else:
                self._wanted_times.discard(time)
                yield packet

    def _may_skip(self, packet: Packet[Any], time: int) -> bool:
        """Return whether no frame needs a packet, and one that is shown after it is in the decoder already."""
        context = self._stream.codec_context
        return (
            self._last_given < time < self._last_fed
            and not (packet.is_discard or self._skips or self._timeline.may_lack_pts)
            and is_disposable(context.codec.canonical_name, context.extradata, bytes(packet))
        )

    def _decide(self, index: int, time: int, is_key: bool) -> None:
        """Decide on the next frame in order of display."""
        self._next_index = index + 1
        self._last_decided = time
        if is_key:
            self._drop_before(index, time)
        if self._wanted(Times(index, self._timeline.seconds(time), is_key)) and time > self._last_given:
            self._awaited = time
            if any(packet.pts == time for packet in self._held):
                self._wanted_times.add(time)

    def _drop_before(self, index: int, time: int) -> None:
        """Drop the packets that wait before a key frame's: nobody wants their frames."""
        place = next((place for place, packet in enumerate(self._held) if packet.pts == time), 0)
        if not place:
            return
        if self._timeline.may_lack_pts:
            self._lose_count()
            return
        if self._key_count < CHECKED_KEYS:
            codec = Codec.of(self._stream.codec_context)
            if not stands_alone(codec, self._held[place], self._max_pixels):
                self._is_regular = False
                self._lose_count()
                return
            self._key_count += 1
        for _ in range(place):
            self._held_bytes -= self._held.popleft().size
        self._entry = (time, index)

    def _sources(self, container: InputContainer) -> Iterator[VideoFrame | str]:
        for source in super()._sources(container):
            if isinstance(source, str) or source.pts is None:
                self._lose_count()
            elif not self._place(source, source.pts):
                continue
            yield source

    def _place(self, source: VideoFrame, time: int) -> bool:
        """Take note of a frame that has come out of the decoder. Return whether it can be shown."""
        if self._entered is not None:
            first, index = self._entered
            if time < first and not source.key_frame:
                return False  # it needs what comes before the key frame
            self.decoded_count, self._entered = index - self.skipped_count, None
            del self._omitted[: bisect_right(self._omitted, time)]
        passed = bisect_right(self._omitted, time)
        self.decoded_count += passed
        del self._omitted[:passed]
        self._last_given = time
        if self._awaited is not None and time >= self._awaited:
            self._awaited = None
        # Packets may have a field each.
        if source.interlaced_frame and self._stream.codec_context.codec.canonical_name not in MPEG_CODECS:
            self._is_regular = False
            self._lose_count()
        if self._next_index is None:
            place = bisect_right(self._undecided, (time, True))
            if source.key_frame and place and self._undecided[place - 1] == (time, True):
                self._next_index = self.decoded_count + self.skipped_count + 1
                self._last_decided = time
            del self._undecided[:place]
        return True
