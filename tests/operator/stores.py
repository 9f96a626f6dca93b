"""The backends of a run: directories, and real servers on loopback."""

import dataclasses
import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

from system import attempt, fill, run, wait_until

# Only these kinds can encrypt and compress.
ENCODING_KINDS = ["file", "file", "file", "s3", "webdav"]
KINDS = [*ENCODING_KINDS, "car", "parquet"]
CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "operator", "AWS_SECRET_ACCESS_KEY": "operator-secret", "AWS_EC2_METADATA_DISABLED": "true",
    "MINIO_ROOT_USER": "operator", "MINIO_ROOT_PASSWORD": "operator-secret", "MINIO_UPDATE": "off",
    "MINIO_BROWSER": "off", "MINIO_CI_CD": "1",
}


def environment(home):
    """Returns the variables of a run, without the user's own settings and credentials."""
    inherited = {name: value for name, value in os.environ.items()
                 if not name.startswith(("CAIRN_", "AWS_", "XDG_")) and not name.lower().endswith("_proxy")}
    return {**inherited, **CREDENTIALS, "HOME": str(home)}


@dataclasses.dataclass
class Store:
    """One backend, on a small filesystem of its own."""

    number: int
    kind: str
    settings: str
    disks: str
    size: str = "4g"
    # Whether it stands for a backend on another host. Without the label, a loopback server is on this one.
    is_elsewhere: bool = False

    def __post_init__(self):
        self.name = f"b{self.number}"
        self.disk = Path(self.disks, self.name)
        self.data = self.disk / "data"
        self.port = 9000 + self.number
        self.has_server = self.kind in ("s3", "webdav")
        self.server = None

    def url(self):
        address = {
            "s3": f"s3://bucket/cairn?endpoint=http://127.0.0.1:{self.port}&region=us-east-1&",
            "webdav": f"webdav://127.0.0.1:{self.port}/cairn?durable=1&",
        }.get(self.kind, f"{self.kind}://{self.data}/cairn?")
        host = f"&host=host{self.number}" * self.is_elsewhere
        return f"{address}id={self.name}&domain={self.name}{host}{self.settings}"

    def rclone_path(self):
        return f":s3,provider=Minio,env_auth,endpoint='http://127.0.0.1:{self.port}':bucket/cairn"

    def create(self):
        self.disk.mkdir(parents=True)
        run("mount", "-t", "tmpfs", "-o", f"size={self.size}", "none", self.disk)
        (self.data / "bucket" if self.kind == "s3" else self.data).mkdir(parents=True)
        self.connect()

    def fill(self):
        """Shrinks the disk first, since its filler takes memory."""
        self.resize(shutil.disk_usage(self.disk).used + (256 << 20))
        fill(self.disk)

    def make_room(self):
        (self.disk / "filler").unlink(missing_ok=True)
        self.resize(self.size)

    def resize(self, size):
        run("mount", "-o", f"remount,size={size}", self.disk)

    def connect(self):
        if not self.has_server:
            if not self.data.exists():
                (self.disk / "unplugged").rename(self.data)
            return
        if self.server:
            return
        address = f"127.0.0.1:{self.port}"
        command = {
            "s3": ["minio", "server", "--quiet", "--address", address, self.data],
            # After a refused upload, rclone 1.60 can fail to list the folder until this cache expires.
            "webdav": ["rclone", "serve", "webdav", "--dir-cache-time=20s", "--addr", address, self.data],
        }[self.kind]
        self.server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        wait_until(self.is_ready, lambda: f"the server of {self.name} does not start")

    def is_ready(self):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", self.port)) != 0:
                return False
        health = f"http://127.0.0.1:{self.port}/minio/health/cluster"
        return self.kind != "s3" or attempt("curl", "-sf", "--noproxy", "*", health).returncode == 0

    def disconnect(self):
        if self.server:
            self.server.kill()
            self.server.wait()
            self.server = None
        elif not self.has_server:
            self.data.rename(self.disk / "unplugged")

    def freeze(self, frozen):
        if self.server:
            self.server.send_signal(signal.SIGSTOP if frozen else signal.SIGCONT)

    def scrubbed_files(self):
        """Returns the files that a verification covers. MinIO has a format and checksums of its own."""
        folders = [] if self.kind == "s3" else ["blocks", "packs", "names"]
        files = [path for folder in folders for path in (self.data / "cairn" / folder).rglob("*")]
        return sorted(path for path in files if path.is_file() and not path.name.startswith("."))
