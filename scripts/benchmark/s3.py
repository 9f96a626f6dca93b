"""MinIO on loopback, and a proxy in front of it that delays, limits and counts the traffic."""

import os
import queue
import re
import secrets
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from .harness import free_port, wait_for

REQUEST = re.compile(rb"(?:GET|PUT|POST|HEAD|DELETE) /\S* HTTP/")
# On a limited line, the connections take turns in pieces of this size.
PIECE = 16 << 10
Chunks = queue.Queue[tuple[float, bytes]]


class Link:
    """A TCP proxy that delays each direction by half of the round trip. It counts `up`, `down` and `requests`."""

    def __init__(self, port: int, round_trip: float, bytes_per_second: float = 0) -> None:
        self.delay = round_trip / 2
        # The limit of each direction, or 0 for none.
        self.bytes_per_second = bytes_per_second
        self.is_cut = False
        self.free_at = {"up": 0.0, "down": 0.0}
        self.counts: Counter[str] = Counter()
        self.lock = threading.Lock()
        server = socket.create_server(("127.0.0.1", 0))
        if bytes_per_second:
            # Otherwise the kernel would accept megabytes that the line has not carried.
            server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * PIECE)
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        self.url = f"http://127.0.0.1:{server.getsockname()[1]}"
        threading.Thread(target=self.accept, args=(server, port), daemon=True).start()

    def accept(self, server: socket.socket, port: int) -> None:
        while True:
            client = server.accept()[0]
            store = socket.create_connection(("127.0.0.1", port))
            for direction, source, sink in (("up", client, store), ("down", store, client)):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                chunks: Chunks = queue.Queue(256)
                threading.Thread(target=self.receive, args=(direction, source, chunks), daemon=True).start()
                threading.Thread(target=self.deliver, args=(sink, chunks), daemon=True).start()

    def receive(self, direction: str, source: socket.socket, chunks: Chunks) -> None:
        with suppress(OSError):
            while (data := source.recv(PIECE if self.bytes_per_second else 1 << 20)) and not self.is_cut:
                with self.lock:
                    self.counts.update({direction: len(data), "requests": bool(REQUEST.match(data))})
                    begun = max(self.free_at[direction], time.monotonic())
                    carried = begun + (len(data) / self.bytes_per_second if self.bytes_per_second else 0)
                    self.free_at[direction] = carried
                chunks.put((carried + self.delay, data))
                # The next piece queues while this one is on the line, which therefore never idles.
                time.sleep(max(0, begun - time.monotonic()))
        chunks.put((0, b""))

    @staticmethod
    def deliver(sink: socket.socket, chunks: Chunks) -> None:
        with suppress(OSError):
            for due, data in iter(chunks.get, (0, b"")):
                time.sleep(max(0, due - time.monotonic()))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def take(self) -> Counter[str]:
        with self.lock:
            counts, self.counts = self.counts, Counter()
        return counts


@contextmanager
def minio(home: Path) -> Iterator[int]:
    """Yields the port of a server with the bucket `bench`."""
    (home / "minio/bench").mkdir(parents=True)
    port = free_port()
    words: list[str | Path] = ["minio", "server", "--address", f"127.0.0.1:{port}", "--certs-dir", home / "certs"]
    log = home / "minio.log"
    with log.open("w") as out, subprocess.Popen([*words, home / "minio"], stdout=out, stderr=out) as server:
        try:
            wait_for(lambda: "API:" in log.read_text())
            yield port
        finally:
            server.kill()


def set_credentials() -> None:
    """Gives the server and every client new secrets, through the environment."""
    for variable in [variable for variable in os.environ if variable.startswith("AWS_")]:
        del os.environ[variable]
    os.environ.update(dict.fromkeys(["MINIO_ROOT_USER", "AWS_ACCESS_KEY_ID", "ACCESS_KEY"], "bench"))
    os.environ.update(dict.fromkeys(["MINIO_ROOT_PASSWORD", "AWS_SECRET_ACCESS_KEY", "SECRET_KEY"], secrets.token_hex()))
    os.environ.update(MINIO_UPDATE="off", MINIO_BROWSER="off", AWS_EC2_METADATA_DISABLED="true", no_proxy="*")
    os.environ.update(dict.fromkeys(["CAIRN_PASSPHRASE", "RESTIC_PASSWORD"], secrets.token_hex()))
    # rclone takes its password in an obscured form, which any 32 bytes in Base64 are.
    os.environ["RCLONE_CRYPT_PASSWORD"] = secrets.token_urlsafe(32)
