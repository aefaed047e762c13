"""Cameras that show one shape of the demo's world on a loop, in step with the clock, so that its crossings are known.

Frame `n` is sent `n / RATE` seconds after the epoch. The shape circles the picture's center once in `LOOP` frames.
"""

import base64
import contextlib
import functools
import hashlib
import io
import json
import math
import socket
import subprocess
import threading
import time
import urllib.request
from dataclasses import replace
from fractions import Fraction
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import av
from demo import world
from PIL import Image
from tests.support.ports import free_port

from zoofleet import Line
from zoofleet._local.conda_forge import program

DETECTOR = "ssdlite320_mobilenet_v3_large@SHAPES_V1"
RATE, LOOP = 2, 16
LINE = Line("door", (0.5, 1.0), (0.5, 0.0))
CROSSINGS = {"out": 4, "in": 12}
"""The first frame of the loop in which the shape is past `LINE`, by direction."""
USER, PASSWORD = "admin", "hunter2!"


def center(frame):
    angle = 2 * math.pi * (frame + 0.5) / LOOP
    return 160 + 80 * math.cos(angle), 120 + 45 * math.sin(angle)


@functools.cache
def pictures():
    scene = world.scene(3, count=(1, 1), radius=(0.2, 0.2))
    (shape,) = scene.shapes
    poses = (replace(shape.pose, x=x, y=y) for x, y in map(center, range(LOOP)))
    square = world.CATEGORIES.index("square")
    return [replace(scene, shapes=(replace(shape, category=square, pose=pose),)).frame().image for pose in poses]


def frame_numbers(stopped):
    """Yield the number of each frame when it is due, until `stopped` is set."""
    number = math.ceil(time.time() * RATE)
    while not stopped.wait(max(number / RATE - time.time(), 0)):
        yield number
        number += 1


class RtspServer:
    """MediaMTX on loopback. Reading a camera whose name begins with `locked` needs the login."""

    def __init__(self, folder):
        self.port = free_port()
        anyone = [{"action": "publish"}, {"action": "read", "path": "~^cam"}]
        config = dict.fromkeys(("api", "metrics", "pprof", "playback", "rtmp", "hls", "webrtc", "srt"), False) | {
            "logLevel": "error",
            "rtspAddress": f"127.0.0.1:{self.port}",
            "rtspTransports": ["tcp"],
            "authInternalUsers": [
                {"user": "any", "permissions": anyone},
                {"user": USER, "pass": PASSWORD, "permissions": [{"action": "read"}]},
            ],
            "paths": {"all_others": {}},
        }
        self._config = folder / "mediamtx.yml"
        self._config.write_text(json.dumps(config))
        self.start()

    def url(self, name):
        return f"rtsp://127.0.0.1:{self.port}/{name}"

    def start(self):
        self._process = subprocess.Popen([program("mediamtx", "mediamtx=1.17"), self._config])
        while self._process.poll() is None:
            with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", self.port)):
                return
            time.sleep(0.05)
        raise RuntimeError(f"MediaMTX exited with status {self._process.returncode}")

    def kill(self):
        self._process.kill()
        self._process.wait()


class RtspCamera:
    """Publishes H.264 with a key frame every second, and reconnects while the server is away."""

    def __init__(self, url):
        self.url = url
        pictures()
        self.start()

    def start(self):
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def kill(self):
        self._stopped.set()
        self._thread.join()

    def _run(self):
        while not self._stopped.wait(0.2):
            with contextlib.suppress(av.FFmpegError, OSError):
                self._publish()

    def _publish(self):
        with av.open(self.url, "w", format="rtsp", options={"rtsp_transport": "tcp"}) as writer:
            options = {"g": str(RATE), "preset": "ultrafast", "tune": "zerolatency", "threads": "1"}
            stream = writer.add_stream("libx264", rate=RATE, options=options)
            stream.width, stream.height, stream.pix_fmt = 320, 240, "yuv420p"
            for index, number in enumerate(frame_numbers(self._stopped)):
                frame = av.VideoFrame.from_ndarray(pictures()[number % LOOP], format="rgb24")
                frame.pts, frame.time_base = index, Fraction(1, RATE)
                writer.mux(stream.encode(frame))


class MjpegCamera(ThreadingHTTPServer):
    """Serves `/open`, `/basic` and `/digest` as Motion JPEG, `/snapshot` as one JPEG, and `/moved` as a redirect."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _MjpegHandler)
        self.host = f"127.0.0.1:{self.server_port}"
        self.stopped = threading.Event()
        self.viewers = set()
        self.jpegs = []
        for picture in pictures():
            Image.fromarray(picture).save(file := io.BytesIO(), "JPEG", quality=90)
            self.jpegs.append(file.getvalue())
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def kill(self):
        self.stopped.set()
        self.shutdown()
        self.server_close()


class _MjpegHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        path = self.path.partition("?")[0]
        if path in ("/basic", "/digest") and not self._is_authorized(path):
            challenge = 'Basic realm="cam"' if path == "/basic" else 'Digest realm="cam", nonce="n1", qop="auth"'
            self._begin(401, {"WWW-Authenticate": challenge, "Content-Length": 0})
        elif path == "/moved":
            self._begin(302, {"Location": "/open", "Content-Length": 0})
        elif path == "/bare-snapshot":
            self._begin(200, {"Content-Type": "image/jpeg"})
            self.wfile.write(self.server.jpegs[0])
        elif path == "/snapshot":
            self._begin(200, {"Content-Type": "image/jpeg", "Content-Length": len(self.server.jpegs[0])})
            self.wfile.write(self.server.jpegs[0])
        else:
            self._begin(200, {"Content-Type": "multipart/x-mixed-replace; boundary=frame"})
            self.server.viewers.add(self)
            with contextlib.suppress(OSError):
                for number in frame_numbers(self.server.stopped):
                    jpeg = self.server.jpegs[number % LOOP]
                    head = f"--frame\r\nContent-Type: image/jpeg\r\nContent-Length: {len(jpeg)}\r\n\r\n"
                    self.wfile.write(head.encode() + jpeg + b"\r\n")
            self.server.viewers.remove(self)

    def _is_authorized(self, path):
        scheme, _, answer = self.headers.get("Authorization", " ").partition(" ")
        if path == "/basic":
            return scheme == "Basic" and base64.b64decode(answer).decode() == f"{USER}:{PASSWORD}"
        if scheme != "Digest":
            return False
        fields = urllib.request.parse_keqv_list(urllib.request.parse_http_list(answer))

        def md5(*parts):
            return hashlib.md5(":".join(parts).encode()).hexdigest()

        proof = "n1", fields["nc"], fields["cnonce"], "auth", md5("GET", self.path)
        return fields["response"] == md5(md5(USER, "cam", PASSWORD), *proof)

    def _begin(self, status, headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *_):
        pass
