"""An RTSP camera in a process of its own that misbehaves as real ones do, and whose true crossings are known.

It shows a square that crosses `LINE` every 4 s, a circle that is parked in `ZONE` but hidden for 3 s at a time,
and the picture's number as a bar code. `drawn_cameras.DETECTOR` finds both shapes.
"""

import functools
import math
import pickle
import signal
import subprocess
import sys
import time
from dataclasses import replace
from fractions import Fraction

import av
import numpy as np
from demo import world
from tests.support import rtsp_player
from tests.support.rtsp_player import LOOP, RATE

from zoofleet import Line, Zone

LINE = Line("door", (0.5, 1.0), (0.5, 0.0))
ZONE = Zone("bay", ((0.0, 0.7), (0.45, 0.7), (0.45, 1.0), (0.0, 1.0)))
SIZES = ((320, 240), (640, 480))
_HIDDEN = range(100, 175)


def center(picture):
    """Return the square's center at the first of `SIZES`."""
    angle = 2 * math.pi * picture / LOOP
    return 160 + 90 * math.cos(angle), 65 + 18 * math.sin(angle)


def crossings(start, end):
    """Return the (time, direction) of the true crossings between two times."""
    times = [(4 * number + 2, "in" if number % 2 else "out") for number in range(int(start // 4), int(end // 4) + 1)]
    return [each for each in times if start <= each[0] <= end]


def picture_number(pixels):
    """Read the bar code of an RGB array (H, W, 3) of any size."""
    height, width = pixels.shape[:2]
    return sum(int(pixels[height * 236 // 240, width * (260 + 8 * bit) // 320, 1] > 127) << bit for bit in range(8))


@functools.cache
def _pictures():
    scene = replace(world.scene(3, count=(1, 1), radius=(0.15, 0.15)), noise=0.0)
    (shape,) = scene.shapes

    def draw(name, x, y):
        placed = replace(shape, category=world.CATEGORIES.index(name), pose=replace(shape.pose, x=x, y=y))
        return replace(scene, shapes=(placed,)).frame()

    background, square = draw("circle", 70, 185).image, draw("square", 160, 65)
    empty = replace(scene, shapes=()).frame().image
    rows, columns = np.nonzero(square.instances[0].mask)
    pictures = []
    for number in range(LOOP):
        image, (x, y) = (empty if number in _HIDDEN else background).copy(), center(number)
        image[rows + round(y) - 65, columns + round(x) - 160] = square.image[rows, columns]
        image[232:, 256:] = np.repeat([255 * (number >> bit & 1) for bit in range(8)], 8)[:, None]
        pictures.append(image)
    return pictures


@functools.cache
def clip(codec="h264", b_frames=0, gop=50, size=SIZES[0], open_gop=False):
    """Return the (picture, is key, Annex B data) of one loop's packets in decoding order. `gop` divides `LOOP`."""
    encoder, name = ("libx265", "x265") if codec == "hevc" else ("libx264", "x264")
    settings = f"keyint={gop}:min-keyint={gop}:scenecut=0:b-adapt=0:bframes={b_frames}:open-gop={int(open_gop)}"
    extra = ":repeat-headers=1:log-level=none:pools=none:frame-threads=1" if codec == "hevc" else ":threads=1"
    context = av.CodecContext.create(encoder, "w")
    context.width, context.height = size
    context.pix_fmt, context.time_base, context.framerate = "yuv420p", Fraction(1, RATE), RATE
    context.options = {"preset": "ultrafast", "crf": "20", f"{name}-params": settings + extra}
    packets = []
    for number, picture in enumerate(_pictures()):
        frame = av.VideoFrame.from_ndarray(picture, format="rgb24").reformat(*size, "yuv420p")
        frame.pts = number
        packets += context.encode(frame)
    return [(packet.pts, packet.is_keyframe, bytes(packet)) for packet in packets + context.encode(None)]


class UnrulyCamera:
    """Serves `url` on loopback until the end of a `with` block. Viewers join in the middle of a GOP.

    Args:
        codec, b_frames, gop, open_gop: as in `clip`; the codec is `h264` or `hevc`.
        resizes: whether it can change its resolution, which takes a second clip.
        cached_seconds: seconds of past video that a new viewer gets at once, as from a relay.
        login: the (user, password) that it requires, by the Digest algorithm `digest`.
        refusals: a file that gets a line for each wrong login.
        certificate: the files of a certificate and its key, for `rtsps`.
        udp_only: whether it refuses to send over TCP.
        redirect: a URL to send viewers to.
    """

    def __init__(self, codec="h264", b_frames=0, gop=50, *, open_gop=False, resizes=False, **options):
        self._clips = {size: clip(codec, b_frames, gop, size, open_gop) for size in SIZES[: 1 + resizes]}
        defaults = dict.fromkeys(("login", "refusals", "certificate", "udp_only", "redirect"))
        self._options = defaults | {"codec": codec, "port": 0, "digest": "MD5", "cached_seconds": 0} | options
        self.start()
        self.url = f"{'rtsps' if options.get('certificate') else 'rtsp'}://127.0.0.1:{self._options['port']}/camera"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    def start(self):
        """Start it again after `kill`, on the same port and without faults."""
        command = [sys.executable, "-I", "-S", rtsp_player.__file__]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._tell((self._clips, self._options))
        self._options["port"] = int(self._process.stdout.readline())

    def kill(self):
        with self._process:
            self._process.kill()

    def freeze(self):
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self):
        self._process.send_signal(signal.SIGCONT)

    def misbehave(self, kind, amount, at=None):
        """Begin a fault now, or at a later time. The last four kinds begin at the next key frame.

        Kinds:
            stall: hold packets back for `amount` seconds, and then send them at once.
            bursts: from now on, send only every `amount` seconds.
            clock: from now on, timestamps run at `amount` times the true speed.
            gap: omit `amount` seconds, a multiple of the GOP, and send only RTCP.
            slip: the same, and then continue the timestamps as if no time had passed.
            jump: add `amount` seconds to the timestamps.
            resize: switch to the second of `SIZES` for `amount` seconds.
        """
        self._tell((kind, time.time() + 0.2 if at is None else at, amount))

    def _tell(self, message):
        pickle.dump(message, self._process.stdin)
        self._process.stdin.flush()
