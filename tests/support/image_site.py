"""A web server on loopback whose paths say how it answers: `/KIND/WIDTH.png` is `range_cluster.image(WIDTH)`."""

import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.range_cluster import image

PADDING = 200_000
"""The bytes that follow an image of the kind `padded`."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        _, kind, name = self.path.split("/")
        with self.server.lock:
            self.server.requests[kind] += 1
        if kind == "held":
            self.server.release.wait()
        body = image(int(name.partition(".")[0])) + bytes(PADDING * (kind == "padded"))
        with suppress(OSError):  # the client has gone
            self.send_response(404 if kind == "dead" else 200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            step = len(body) // 16 if kind == "trickling" else len(body)
            for start in range(0, len(body), step):
                time.sleep(0.45 * (kind == "trickling"))
                self.wfile.write(body[start : start + step])

    def handle(self):
        with suppress(OSError):
            super().handle()

    def log_message(self, *_):
        pass


class _Server(ThreadingHTTPServer):
    request_queue_size = 256
    block_on_close = False


@contextmanager
def image_site():
    """Yield a server with a `url`, its `requests` by kind, and the event `release`, for which `held` waits."""
    with _Server(("127.0.0.1", 0), _Handler) as server:
        server.requests, server.lock, server.release = Counter(), threading.Lock(), threading.Event()
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.release.set()
            server.shutdown()
