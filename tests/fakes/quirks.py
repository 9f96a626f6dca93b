"""A proxy that makes a local object store imitate the quirks of hosted ones.

Usage: quirks.py UPSTREAM_PORT DIRECTORY. It prints its port. DIRECTORY/quirks names the active
quirks, and each request is appended to DIRECTORY/requests.
"""

import contextlib
import http.client
import random
import re
import socket
import struct
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

UPSTREAM, DIRECTORY = int(sys.argv[1]), Path(sys.argv[2])
LOG = (DIRECTORY / "requests").open("a", buffering=1)
FLIPPED = DIRECTORY / "flipped"
LOCK = threading.Lock()
last_write = {}
# The objects written while the quirk `archive` was off. A later write makes one readable again.
old_objects = set()
# The signatures of the requests that an `each-` quirk has failed. A repetition has the same one.
failed_requests = set()
connections = set()


def with_directories(listing):
    """Adds the empty blobs that an Azure account with a hierarchical namespace lists."""
    prefix = re.search(r"<Prefix>(.*?)</Prefix>", listing)
    seen = set()

    def expand(blob):
        name = blob.group(1)
        parents = [name[: slash.start()] for slash in re.finditer("/", name)]
        new = [one for one in parents if one not in seen and one.startswith(prefix.group(1) if prefix else "")]
        seen.update(new)
        empty = re.sub(r"<Content-Length>\d+", "<Content-Length>0", blob.group(0))
        return "".join(empty.replace(name, one) for one in new) + blob.group(0)

    return re.sub(r"<Blob>.*?<Name>(.*?)</Name>.*?</Blob>", expand, listing, flags=re.DOTALL)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def handle(self):
        with LOCK:
            is_refused = len(connections) >= 4 and "four-connections" in (DIRECTORY / "quirks").read_text()
            if not is_refused:
                connections.add(self)
        if is_refused:
            self.reset()
            return

        # A client drops its other requests when one has failed.
        with contextlib.suppress(ConnectionError):
            super().handle()
        with LOCK:
            connections.remove(self)

    def reset(self):
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.connection.close()
        self.close_connection = True

    def record(self, status, origin):
        trash = self.headers["X-NC-Skip-Trashbin"]
        with LOCK:
            LOG.write(f"{self.command} {self.path} {status} {origin} trash={trash}\n")

    def reply(self, status, headers, body, origin="upstream"):
        self.record(status, origin)
        self.send_response_only(status)
        dropped = {"connection", "transfer-encoding"} | (set() if self.command == "HEAD" else {"content-length"})
        for name, value in headers:
            if name.lower() not in dropped:
                self.send_header(name, value)
        if self.command != "HEAD":
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def refuse(self, status, code):
        body = f"<Error><Code>{code}</Code><Message>imitated</Message></Error>"
        self.reply(status, [], body.encode(), "imitated")

    def forward(self, body):
        upstream = http.client.HTTPConnection("127.0.0.1", UPSTREAM)
        upstream.putrequest(self.command, self.path, skip_host=True, skip_accept_encoding=True)
        for name, value in self.headers.items():
            upstream.putheader(name, value)
        upstream.endheaders(body)
        response = upstream.getresponse()
        result = response.status, response.getheaders(), response.read()
        upstream.close()
        return result

    def fault(self, quirks):
        """Returns the way in which this attempt fails, if it does."""
        if "flaky" in quirks and random.random() < 0.05:
            return random.choice(["500", "reset", "lost-reply"])

        signature = self.headers["Authorization"]
        with LOCK:
            for quirk in quirks:
                if quirk.startswith("each-") and signature not in failed_requests:
                    failed_requests.add(signature)
                    return quirk.removeprefix("each-")
        return None

    def fail(self, fault, body):
        if fault == "500":
            self.refuse(500, "InternalError")
            return
        if fault == "lost-reply":
            self.forward(body)

        self.record(fault, "imitated")
        self.reset()

    def refusal(self, quirks):
        """Returns the status and code with which an imitated store rejects this request."""
        if "rejects-logins" in quirks:
            return 401, "Unauthorized"
        if "no-batch-delete" in quirks and self.command == "POST":
            return 501, "NotImplemented"
        if "no-deletes" in quirks and self.command == "DELETE":
            return 403, "AccessDenied"
        if self.command != "PUT":
            return None
        if "one-checksum" in quirks and self.headers["Content-MD5"] and self.headers["x-amz-checksum-crc32c"]:
            return 400, "InvalidRequest"
        if "16m" in quirks and int(self.headers["Content-Length"] or 0) > 16 << 20:
            return 413, ""
        if "no-retention" in quirks and "?retention" in self.path and "/tmp/" not in self.path:
            return 403, "AccessDenied"
        if "ceph" in quirks and self.headers.get("If-Match", "").startswith('"'):
            return 412, "PreconditionFailed"
        if "no-conditions" in quirks and (self.headers["If-Match"] or self.headers["If-None-Match"]):
            return 501, "NotImplemented"
        if "one-write-a-second" in quirks:
            with LOCK:
                if time.monotonic() - last_write.get(self.path, -1) < 1:
                    return 429, "TooManyRequests"
                last_write[self.path] = time.monotonic()
        return None

    def handle_request(self):
        quirks = (DIRECTORY / "quirks").read_text().split()
        body = self.rfile.read(int(self.headers["Content-Length"] or 0))
        if fault := self.fault(quirks):
            return self.fail(fault, body)
        if refusal := self.refusal(quirks):
            return self.refuse(*refusal)
        if "small-batches" in quirks and self.command == "POST" and body.count(b"<Key>") > 100:
            return self.refuse(500, "InternalError")
        if "no-deletes" in quirks and self.command == "POST":
            entry = "<Error><Key>{}</Key><Code>AccessDenied</Code><Message>imitated</Message></Error>"
            errors = "".join(entry.format(key) for key in re.findall("<Key>(.*?)</Key>", body.decode()))
            return self.reply(200, [], f"<DeleteResult>{errors}</DeleteResult>".encode(), "imitated")
        if "flip-journal-once" in quirks and body and "/journal/" in self.path and not FLIPPED.exists():
            FLIPPED.touch()
            body = body[:-1] + bytes([body[-1] ^ 1])
        if "ignores-checksums" in quirks and self.command == "PUT" and body == b"uest\n":
            return self.reply(200, [], b"", "imitated")
        is_archived = "archive" in quirks and self.path in old_objects
        if is_archived and self.command == "GET":
            return self.refuse(403, "InvalidObjectState")
        status, headers, data = self.forward(body)
        if self.command == "PUT" and status == 412 and "ignores-conditions" in quirks:
            status, headers, data = 200, [], b""
        if self.command == "PUT" and status == 200:
            old_objects.discard(self.path)
            if "archive" not in quirks and len(body) >= 128 << 10:
                old_objects.add(self.path)
        if is_archived and self.command == "HEAD":
            headers = [one for one in headers if one[0].lower() != "x-amz-storage-class"]
            headers.append(("x-amz-storage-class", "GLACIER"))
        if "directories" in quirks and "comp=list" in self.path:
            data = with_directories(data.decode()).encode()
        return self.reply(status, headers, data)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = do_MOVE = do_MKCOL = do_PROPFIND = handle_request


ThreadingHTTPServer.request_queue_size = 128
server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
sys.stdin.read()
