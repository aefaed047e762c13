"""The process of `UnrulyCamera`: plays encoded clips over RTSP in step with the clock. Only the standard library.

It reads its clips and options as a pickle from standard input, prints its port, and then reads faults until the input
ends.
"""

import base64
import contextlib
import hashlib
import itertools
import math
import pickle
import re
import socketserver
import ssl
import struct
import sys
import threading
import time
import urllib.request

RATE, LOOP = 25, 200
"""Frame `n` is captured `n / RATE` seconds after the epoch, and shows picture `n % LOOP`."""

TICKS = 90_000
_MAX_PAYLOAD = 1400


def transmissions(clips, faults, start):
    """Yield the (send time, timestamp in seconds, is key, data) of each packet from `start` on. Omitted data is None.

    Args:
        clips: by size, the (picture, is key, data) of one loop's packets in decoding order. It starts with the first.
        faults: (kind, time, amount), as `UnrulyCamera.misbehave` describes. More may be added meanwhile.
        start: the time of the first packet.
    """
    usual, *others = clips.values()
    first = math.ceil(start * RATE)
    newest, group = 0.0, start
    for position in itertools.count(first):
        picture, is_key, data = usual[position % LOOP]
        captured = (position - position % LOOP + picture) / RATE
        newest = max(newest, captured)  # a B-frame follows the later frame that it refers to
        group = captured if is_key else group
        send, stamp = newest, captured
        for kind, at, amount in faults:
            if kind == "stall" and at <= send < at + amount:
                send = at + amount
            elif kind == "bursts" and at <= send:
                send = at + math.ceil((send - at) / amount) * amount
            elif kind == "clock" and at <= captured:
                stamp += (amount - 1) * (captured - at)
            elif group < at:
                continue
            elif kind in ("gap", "slip") and group < at + amount:
                data = None
            elif kind in ("slip", "jump"):
                stamp += amount if kind == "jump" else -amount
            elif kind == "resize" and data is not None and group < at + amount:
                data = others[0][position % LOOP][2]
        yield send, stamp, is_key, data


def _units(data):
    return [unit.rstrip(b"\0") for unit in data.split(b"\0\0\1")[1:]]


def _payloads(unit, is_hevc):
    """Return the RTP payloads of a NAL unit (RFC 6184 and 7798)."""
    if len(unit) <= _MAX_PAYLOAD:
        return [unit]
    if is_hevc:
        head, kind, body = bytes([unit[0] & 0x81 | 49 << 1, unit[1]]), unit[0] >> 1 & 63, unit[2:]
    else:
        head, kind, body = bytes([unit[0] & 0xE0 | 28]), unit[0] & 31, unit[1:]
    return [
        head + bytes([kind | (at == 0) << 7 | (at + _MAX_PAYLOAD >= len(body)) << 6]) + body[at : at + _MAX_PAYLOAD]
        for at in range(0, len(body), _MAX_PAYLOAD)
    ]


class _Session(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        self.sending = threading.Lock()
        with contextlib.suppress(OSError):
            while lines := list(itertools.takewhile(bytes.strip, self.rfile)):
                if request := re.search(rb"([A-Z_]+) (\S+) RTSP/1.0", lines[0]):  # RTCP may precede it
                    fields = (line.decode("latin-1").partition(":") for line in lines[1:])
                    self._answer(request[1].decode(), {name.lower(): value.strip() for name, _, value in fields})

    def _answer(self, method, fields):
        options = self.server.options
        status, headers, body = "200 OK", {"CSeq": fields["cseq"]}, ""
        if options["redirect"]:
            status, headers["Location"] = "302 Moved Temporarily", options["redirect"]
        elif options["login"] and not self._is_authorized(method, fields.get("authorization")):
            status = "401 Unauthorized"
            headers["WWW-Authenticate"] = f'Digest realm="cam", nonce="n1", algorithm={options["digest"]}'
        elif method == "DESCRIBE":
            headers["Content-Type"], body = "application/sdp", self._description()
        elif method == "SETUP" and options["udp_only"]:
            status = "461 Unsupported Transport"
        elif method == "SETUP":
            headers |= {"Transport": "RTP/AVP/TCP;unicast;interleaved=0-1", "Session": "1"}
        lines = [f"{name}: {value}\r\n" for name, value in (headers | {"Content-Length": len(body)}).items()]
        self._send(f"RTSP/1.0 {status}\r\n{''.join(lines)}\r\n{body}".encode())
        if method == "PLAY" and status == "200 OK":
            threading.Thread(target=self._play, daemon=True).start()

    def _is_authorized(self, method, answer):
        if answer is None:
            return False
        fields = urllib.request.parse_keqv_list(urllib.request.parse_http_list(answer.partition(" ")[2]))

        def digest(*parts):
            return hashlib.new(self.server.options["digest"].replace("-", ""), ":".join(parts).encode()).hexdigest()

        user, password = self.server.options["login"]
        is_right = fields.get("response") == digest(digest(user, "cam", password), "n1", digest(method, fields["uri"]))
        if not is_right:
            with self.server.options["refusals"].open("a") as log:
                log.write("refused\n")
        return is_right

    def _description(self):
        units = _units(next(iter(self.server.clips.values()))[0][2])
        if self.server.options["codec"] == "hevc":
            sets = {unit[0] >> 1: base64.b64encode(unit).decode() for unit in units}
            name, format_ = "H265", f"sprop-vps={sets[32]};sprop-sps={sets[33]};sprop-pps={sets[34]}"
        else:
            sets = {unit[0] & 31: base64.b64encode(unit).decode() for unit in units}
            name, format_ = "H264", f"packetization-mode=1;sprop-parameter-sets={sets[7]},{sets[8]}"
        return (
            "v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=camera\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\n"
            f"a=rtpmap:96 {name}/{TICKS}\r\na=fmtp:96 {format_}\r\na=control:video\r\n"
        )

    def _play(self):
        sequence, is_hevc, next_report = itertools.count(), self.server.options["codec"] == "hevc", 0
        start = time.time() - self.server.options["cached_seconds"]
        with contextlib.suppress(OSError):
            for send, stamp, _, data in transmissions(self.server.clips, self.server.faults, start):
                time.sleep(max(send - time.time(), 0))
                if data is None and send >= next_report:  # an empty RTCP report, which keeps the connection alive
                    next_report = send + 1
                    self._send(struct.pack("!cBHBBHI", b"$", 1, 8, 0x80, 201, 1, 1))
                payloads = [payload for unit in _units(data or b"") for payload in _payloads(unit, is_hevc)]
                for place, payload in enumerate(payloads, 1):
                    kind, ticks = 96 | (place == len(payloads)) << 7, round(stamp * TICKS) % 2**32
                    head = b"$", 0, 12 + len(payload), 0x80, kind, next(sequence) % 2**16, ticks, 1
                    self._send(struct.pack("!cBHBBHII", *head) + payload)

    def _send(self, data):
        with self.sending:
            self.request.sendall(data)


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True


def main():
    clips, options = pickle.load(sys.stdin.buffer)
    server = _Server(("127.0.0.1", options["port"]), _Session)
    server.clips, server.options, server.faults = clips, options, []
    if options["certificate"]:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*options["certificate"])
        server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(server.server_address[1], flush=True)
    with contextlib.suppress(EOFError):
        while True:
            server.faults.append(pickle.load(sys.stdin.buffer))


if __name__ == "__main__":
    main()
