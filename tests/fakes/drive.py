"""A fake of the parts of the Google Drive API v3 and of Google's token endpoint that rclone uses.

It is written from Google's documentation and was never compared with Drive itself.

Usage: drive.py CERTIFICATE KEY. It prints two ports: the API in plain HTTP, and an HTTPS proxy that
answers for Google's hosts by passing every request to the API. `POST /fake` changes the settings and
returns the state.
"""

import contextlib
import hashlib
import itertools
import json
import re
import select
import socket
import socketserver
import ssl
import sys
import threading
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

FOLDER = "application/vnd.google-apps.folder"
LIMITS = {
    "daily": ("userRateLimitExceeded", "User rate limit exceeded."),
    "storage": ("storageQuotaExceeded", "The user's Drive storage quota has been exceeded."),
}
LOCK = threading.Lock()
numbers = itertools.count(1)
files = {"root-id": {"id": "root-id", "name": "My Drive", "mimeType": FOLDER, "parents": []}}
contents, sessions = {}, {}
settings = {"limit": None, "refused": 0, "revoked": False}


def save(file_id, metadata, data=None):
    file_id = file_id or f"id{next(numbers)}"
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    new = {"id": file_id, "mimeType": "application/octet-stream", "trashed": False, "modifiedTime": now}
    file = files.setdefault(file_id, new)
    file.update(metadata)
    if data is not None:
        contents[file_id] = data
        file.update(size=str(len(data)), md5Checksum=hashlib.md5(data).hexdigest())
    return file


def search(query):
    parents = set(re.findall(r"'([^']*)' in parents", query))
    names = re.findall(r"name='([^']*)'", query)
    for file in files.values():
        is_folder = file["mimeType"] == FOLDER
        if (
            parents & set(file["parents"])
            and (not names or file["name"] in names)
            and not ("trashed=false" in query and file["trashed"])
            and f"mimeType{'!=' if is_folder else '='}'{FOLDER}'" not in query
        ):
            yield file


def duplicate(name):
    """Gives a file a stale twin that is listed first, or moves a child into a twin of a folder."""
    original = next(file for file in files.values() if file["name"] == name)
    twin = {key: original[key] for key in ("name", "mimeType", "parents")}
    if original["mimeType"] == FOLDER:
        child = next(file for file in files.values() if original["id"] in file["parents"])
        child["parents"] = [save(None, twin)["id"]]
    else:
        save(None, twin | {"modifiedTime": "2020-01-01T00:00:00.000Z"}, b"stale")
        files[original["id"]] = files.pop(original["id"])


def error(status, reason, message):
    return status, {"error": {"code": status, "message": message, "errors": [{"reason": reason, "message": message}]}}


class Api(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def body(self):
        if not self.headers["Transfer-Encoding"]:
            return self.rfile.read(int(self.headers["Content-Length"] or 0))
        chunks = []
        while True:
            size = int(self.rfile.readline(), 16)
            chunks.append(self.rfile.read(size + 2)[:-2])
            if size == 0:
                return b"".join(chunks)

    def control(self, changes):
        if name := changes.pop("duplicate", None):
            duplicate(name)
        settings.update(changes)
        return 200, settings | {"files": list(files.values())}

    def upload(self, file_id, query, body):
        if settings["limit"]:
            settings["refused"] += 1
            return error(403, *LIMITS[settings["limit"]])
        if session := sessions.get(query.get("upload_id")):
            start, total = re.fullmatch(r"bytes (\d+)-\d+/(\d+|\*)", self.headers["Content-Range"]).groups()
            session["data"] = session["data"][: int(start)] + body
            if str(len(session["data"])) != total:
                return 308, b""
            file = save(session["id"], session["metadata"], session["data"])
            session["id"] = file["id"]
            return 200, file
        if query["uploadType"] == "resumable":
            number = str(next(numbers))
            sessions[number] = {"id": file_id, "metadata": json.loads(body), "data": b""}
            return 200, b"", {"Location": f"https://www.googleapis.com/upload/drive/v3/files?upload_id={number}"}
        boundary = b"\r\n--" + self.headers.get_boundary().encode()
        metadata, data = (part.split(b"\r\n\r\n", 1)[1] for part in body.split(boundary)[:2])
        return 200, save(file_id, json.loads(metadata), data)

    def one_file(self, file, query, body):
        if self.command == "DELETE":
            del files[file["id"]]
            return 204, b""
        if self.command == "PATCH":
            if "addParents" in query:
                file["parents"] = [query["addParents"]]
            return 200, save(file["id"], json.loads(body or "{}") or {})
        if query.get("alt") != "media":
            return 200, file
        data = contents[file["id"]]
        if not (span := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers["Range"] or "")):
            return 200, data
        start, end = int(span[1]), min(int(span[2] or len(data)), len(data) - 1)
        return 206, data[start : end + 1], {"Content-Range": f"bytes {start}-{end}/{len(data)}"}

    def route(self, path, query, body):
        if path == "/fake":
            return self.control(json.loads(body))
        if path == "/token":
            if settings["revoked"]:
                return 400, {"error": "invalid_grant"}
            return 200, {"access_token": "a", "refresh_token": "r", "token_type": "Bearer", "expires_in": 3600}
        if self.headers["Authorization"] != "Bearer a":
            return error(401, "authError", "Invalid Credentials")
        if path == "/drive/v3/about":
            used = str(sum(int(file.get("size", 0)) for file in files.values()))
            return 200, {"storageQuota": {"limit": str(15 << 30), "usage": used, "usageInDrive": used}}
        file_id = path.partition("/files/")[2]
        file_id = "root-id" if file_id == "root" else file_id
        if file_id and file_id not in files:
            return error(404, "notFound", f"File not found: {file_id}.")
        if path.startswith("/upload/"):
            return self.upload(file_id, query, body)
        if file_id:
            return self.one_file(files[file_id], query, body)
        if self.command == "POST":
            return 200, save(None, json.loads(body))
        return 200, {"files": list(search(query["q"]))}

    def handle_request(self):
        url, body = urlsplit(self.path), self.body()
        with LOCK:
            status, content, *headers = self.route(url.path, dict(parse_qsl(url.query)), body)
            is_json = not isinstance(content, bytes)
            content = json.dumps(content).encode() if is_json else content
        self.send_response_only(status)
        self.send_header("Content-Type", "application/json" if is_json else "application/octet-stream")
        self.send_header("Content-Length", str(len(content)))
        for name, value in headers[0].items() if headers else ():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = handle_request


class Tunnel(socketserver.StreamRequestHandler):
    """Accepts CONNECT, ends TLS, and passes the bytes to the port in the setting `through`."""

    disable_nagle_algorithm = True

    def handle(self):
        while self.rfile.readline().strip():
            pass
        self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
        with (
            contextlib.suppress(OSError),
            TLS.wrap_socket(self.connection, server_side=True) as client,
            socket.create_connection(("127.0.0.1", settings["through"])) as upstream,
        ):
            upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            client.settimeout(60)
            while True:
                source = select.select([client, upstream], [], [])[0][0]
                if not (data := source.recv(1 << 16)):
                    return
                (upstream if source is client else client).sendall(data)


TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
TLS.load_cert_chain(sys.argv[1], sys.argv[2])
TLS.num_tickets = 0
socketserver.TCPServer.request_queue_size = 128
socketserver.ThreadingMixIn.daemon_threads = True
servers = ThreadingHTTPServer(("127.0.0.1", 0), Api), socketserver.ThreadingTCPServer(("127.0.0.1", 0), Tunnel)
settings["through"] = servers[0].server_port
print(*(server.server_address[1] for server in servers), flush=True)
for server in servers:
    threading.Thread(target=server.serve_forever, daemon=True).start()
sys.stdin.read()
