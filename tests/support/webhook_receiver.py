"""A webhook receiver on loopback that checks signatures."""

import base64
import contextlib
import hashlib
import hmac
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.ports import free_port

KEY = b"0123456789abcdef01234567"
SECRET = f"whsec_{base64.b64encode(KEY).decode()}"


class Receiver:
    """Keeps the events of requests that are signed with `SECRET`, duplicates included, also across `kill`.

    Attributes:
        events: the events of all signed requests, whatever the answer was.
        paths: the path of every request.
        status: the status of its answers.
        answering: while it is cleared, requests wait for their answers.
    """

    def __init__(self):
        self._port = free_port()
        self.prefix = f"http://127.0.0.1:{self._port}/hooks"
        self.url = f"{self.prefix}/events"
        self.events, self.paths, self.status = [], [], 204
        self.answering = threading.Event()
        self.start()

    def start(self):
        self.answering.set()
        self._server = ThreadingHTTPServer(("127.0.0.1", self._port), _Handler)
        self._server.receiver = self
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()

    def kill(self):
        self.answering.set()
        self._server.shutdown()
        self._server.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        receiver, headers = self.server.receiver, self.headers
        body = self.rfile.read(int(headers["Content-Length"]))
        signed = b".".join([headers["webhook-id"].encode(), headers["webhook-timestamp"].encode(), body])
        expected = "v1," + base64.b64encode(hmac.new(KEY, signed, hashlib.sha256).digest()).decode()
        is_signed = headers["webhook-signature"] == expected
        receiver.paths.append(self.path)
        if is_signed:
            receiver.events += json.loads(body)["events"]
        receiver.answering.wait()
        with contextlib.suppress(OSError):  # the sender may be gone
            self.send_response(receiver.status if is_signed else 401)
            self.send_header("Location", "/hooks/elsewhere")
            self.send_header("Content-Length", "0")
            self.end_headers()

    def log_message(self, *_):
        pass
