"""An RTSP camera: MediaMTX from conda-forge, playing a file in a loop."""

import json
import socket
import subprocess
import time

from tests.support.ports import free_port
from tests.support.video_files import video

from zoofleet._local.conda_forge import program

_OTHER_SERVERS = ("api", "metrics", "pprof", "playback", "rtmp", "hls", "webrtc", "srt")


class Camera:
    """Serves 25 frames per second, with a key frame every 12, at `uri` on loopback."""

    def __init__(self, folder):
        self._port = free_port()
        self.uri = f"rtsp://127.0.0.1:{self._port}/camera.mp4"
        file = folder / "camera.mp4"
        file.write_bytes(video("mp4", "libx264", options={"bf": "0", "g": "12", "preset": "ultrafast"}, count=480))
        config = dict.fromkeys(_OTHER_SERVERS, False) | {
            "logLevel": "error",
            "rtspAddress": f"127.0.0.1:{self._port}",
            "rtspTransports": ["tcp"],
            "paths": {file.name: {"alwaysAvailable": True, "alwaysAvailableFile": str(file)}},
        }
        self._config = folder / "mediamtx.yml"
        self._config.write_text(json.dumps(config))
        self.start()

    def start(self):
        self._process = subprocess.Popen([program("mediamtx", "mediamtx=1.17"), self._config])
        while self._process.poll() is None:
            try:
                socket.create_connection(("127.0.0.1", self._port)).close()
            except ConnectionRefusedError:
                time.sleep(0.05)
            else:
                return
        raise RuntimeError(f"MediaMTX exited with status {self._process.returncode}")

    def kill(self):
        self._process.kill()
        self._process.wait()
