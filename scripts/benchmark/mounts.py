"""Times a replicated mount with default settings beside JuiceFS and rclone.

The site `s3` is MinIO on loopback, behind a proxy that adds a round trip and counts the traffic.
At the site `dir`, Cairn has two directory backends, and each peer one directory. A row's time runs
until its data is in the store, and at `dir` until `sync` has returned.
"""

import argparse
import json
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from .harness import (
    MIB,
    Sample,
    Table,
    directory,
    free_port,
    in_turns,
    measure,
    positive,
    require_download,
    run,
    touch_free_memory,
    wait_for,
    with_descendants,
)
from .s3 import Link, minio, set_credentials

SYSTEMS = ["cairn", "juicefs", "rclone", "cairn-encrypted", "rclone-crypt", "cairn-fsync", "juicefs-writeback"]
DEFERRED = ("fsync", "writeback")
ROWS = ["small", "commits", "large"]
Rows = Iterator[tuple[str, Sample]]


class System(ABC):
    """A filesystem on the bucket behind `link`, or else on the directory `store`."""

    def __init__(self, home: Path, link: Link | None, program: str, variant: str) -> None:
        self.home = home
        self.link = link
        self.program = program
        self.deferred = variant in DEFERRED
        self.encrypted = variant in ("encrypted", "crypt")
        self.root = home / "mount"
        self.store = home / "store"
        self.cache = home / "cache"
        self.process: subprocess.Popen[bytes] | None = None
        self.root.mkdir()
        self.store.mkdir()

    @abstractmethod
    def prepare(self, again: bool) -> list[str | Path]:
        """Returns the command that serves a new filesystem or, `again`, the existing one without its local data."""

    @abstractmethod
    def flush(self) -> None:
        """Waits until all data is in the store."""

    def mount(self, again: bool) -> None:
        log = self.home / "log"
        with log.open("a") as out:
            process = subprocess.Popen(self.prepare(again), stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        wait_for(lambda: self.root.is_mount() or process.poll() is not None, interval=0.005)
        if process.poll() is not None:
            sys.exit(f"{self.program} did not mount: {log.read_text()[-2000:]}")
        self.process = process

    def unmount(self) -> None:
        if self.process:
            run(*(["fusermount3", "-u"] if self.program == "rclone" else [self.program, "umount"]), self.root)
            self.process.wait(300)
            self.process = None

    def lose_local_data(self) -> None:
        self.unmount()
        shutil.rmtree(self.cache)

    def daemons(self) -> list[int]:
        return with_descendants(self.process.pid) if self.process else []

    def measure(self, work: Callable[[], object]) -> Sample:
        return measure(work, self.daemons, self.link.take if self.link else None)

    def measure_write(self, work: Callable[[], object]) -> Sample:
        def until_stored() -> None:
            work()
            self.flush()
            if not self.link:
                os.sync()

        return self.measure(until_stored)

    def warm_up(self) -> None:
        """The first write also waits for whatever a new mount has left to do."""
        self.measure_write(lambda: run("dd", "if=/dev/zero", f"of={self.root}/first", "count=1", "conv=fsync"))


class Cairn(System):
    def prepare(self, again: bool) -> list[str | Path]:
        urls = [f"file://{self.store}?domain=a", f"file://{self.home}/second?domain=b"]
        if self.link:
            urls = [f"s3://bench/cairn?endpoint={self.link.url}"]
        urls = [url + "&encrypt=1" * self.encrypted for url in urls]
        options = [f"--backend={url}" for url in urls] + ["-owait_on=fsync"] * self.deferred
        if again:
            # A replica would download everything in the background.
            cache = ["--local-role=cache", "--cache-size=4GiB"]
            run(self.program, "recover", "--from", urls[0], "--volume", self.cache, *cache)
            options = []
        return [self.program, "mount", self.root, "--foreground", "--volume", self.cache, *options]

    def flush(self) -> None:
        # With one backend, `close` and `fsync` have waited for it. Of two, they wait for the faster.
        if self.deferred or not self.link:
            run(self.program, "sync", self.root)


class JuiceFS(System):
    # The URL of its metadata engine, instead of SQLite.
    metadata = ""

    def prepare(self, again: bool) -> list[str | Path]:
        metadata = self.metadata or f"sqlite3://{self.home}/metadata.db"
        kind = "minio" if self.link else "file"
        bucket = f"{self.link.url}/bench" if self.link else f"{self.store}/"
        if not again:
            run("juicefs", "format", f"--storage={kind}", f"--bucket={bucket}", metadata, "bench")
        options = ["--no-usage-report", "--no-agent", f"--metrics=127.0.0.1:{free_port()}", f"--cache-dir={self.cache}"]
        return ["juicefs", "mount", *options, *["--writeback"] * self.deferred, metadata, self.root]

    def flush(self) -> None:
        wait_for(lambda: not any(files for top in self.cache.glob("*/rawstaging") for _, _, files in os.walk(top)))


class Rclone(System):
    def prepare(self, again: bool) -> list[str | Path]:
        remote = f":s3,provider=Minio,env_auth,endpoint='{self.link.url}':bench" if self.link else str(self.store)
        if self.encrypted:
            os.environ["RCLONE_CRYPT_REMOTE"] = remote
            remote = ":crypt:"
        self.address = f"127.0.0.1:{free_port()}"
        # By default, each row would mostly time the 5 s for which rclone delays an upload.
        options = ["--vfs-cache-mode=full", "--vfs-write-back=10ms", f"--cache-dir={self.cache}"]
        options += ["--rc", f"--rc-addr={self.address}", "--rc-no-auth"]
        return ["rclone", "mount", "--quiet", "--config=", remote, self.root, *options]

    def flush(self) -> None:
        def is_idle() -> bool:
            # The kernel reports a closed file asynchronously.
            time.sleep(0.05)
            with urllib.request.urlopen(f"http://{self.address}/vfs/stats", b"", timeout=60) as response:
                cache = json.load(response)["diskCache"]
            return not cache["uploadsInProgress"] and not cache["uploadsQueued"]

        wait_for(is_idle)


def commit_rows(path: Path, count: int, journal: str = "wal") -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.executescript(f"pragma journal_mode={journal}; pragma synchronous=full; create table t(a)")
        for _ in range(count):
            database.execute("insert into t values(randomblob(200))")


def append_lines(path: Path, count: int) -> None:
    for number in range(count):
        with path.open("a") as log:
            log.write(f"{number:099}\n")


def disk_mib(path: Path) -> float:
    return int(run("du", "-sB1", path).split()[0]) / MIB


def files_mib(path: Path) -> float:
    return sum(file.stat().st_size for file in path.rglob("*") if file.is_file()) / MIB


def small_files(system: System, inputs: Path, options: argparse.Namespace) -> Rows:
    root = system.root
    if not system.link:
        mode = "-r" if isinstance(system, Rclone) else "-a"  # rclone fails to preserve permissions.
        copied = system.measure_write(lambda: run("cp", mode, inputs / "sources", root))
        system.unmount()  # That deletes Cairn's journal.
        yield f"`cp -a` of {options.source_files:,} source files", copied | {"MiB stored": disk_mib(system.store)}
        return
    small = inputs / "small"
    yield f"copy {options.small_files:,} small files", system.measure_write(lambda: run("cp", "-r", small, root))
    if system.deferred:
        return

    def mount_and_read() -> None:
        system.mount(again=True)
        run("diff", "-r", small, root / "small")

    # Cairn fetches small files while it recovers and mounts, so those are timed too.
    system.lose_local_data()
    row = "mount with an empty cache, and read them"
    yield row, require_download(row, system.measure(mount_and_read), files_mib(small))


def commits(system: System, inputs: Path, options: argparse.Namespace) -> Rows:
    count = options.commits if system.link else 2 * options.commits
    yield f"{count} SQLite commits", system.measure_write(lambda: commit_rows(system.root / "db", count))
    if not system.link:
        yield "500 times open, append, close", system.measure_write(lambda: append_lines(system.root / "log", 500))


def large_file(system: System, inputs: Path, options: argparse.Namespace) -> Rows:
    source = inputs / "large"
    copy = system.root / "large"
    # The source is in the page cache for every system.
    run("dd", f"if={source}", "of=/dev/null", "bs=1M")
    touch_free_memory(5 * options.mib)
    written = system.measure_write(lambda: run("dd", f"if={source}", f"of={copy}", "bs=1M", "conv=fsync"))
    yield f"write {options.mib} MiB and `fsync`", written
    if system.link:
        system.lose_local_data()
        system.mount(again=True)
        touch_free_memory(5 * options.mib)
        row = "read it with an empty cache"
        yield row, require_download(row, system.measure(lambda: run("cmp", source, copy)), options.mib)


def make_inputs(inputs: Path, options: argparse.Namespace) -> None:
    generator = random.Random(1)
    if {"small", "clone"}.intersection(options.rows):
        found = sorted(path for path in options.source.rglob("*") if path.is_file() and path.stat().st_size < MIB)
        if len(found) < options.source_files:
            sys.exit(f"{options.source} has fewer than {options.source_files:,} small files; choose another --source")
        trees = {
            "sources": (path.read_bytes() for path in generator.sample(found, options.source_files)),
            "small": (generator.randbytes(generator.randrange(500, 20_500)) for _ in range(options.small_files)),
        }
        for name, contents in trees.items():
            for number, content in enumerate(contents):
                path = inputs / name / f"d{number // 25}" / f"f{number}"
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)
    if "large" in options.rows:
        with (inputs / "large").open("wb") as large:
            large.writelines(generator.randbytes(MIB) for _ in range(options.mib))


def on_new_system(options: argparse.Namespace, inputs: Path, site: str, name: str, row: str) -> Rows:
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir)))
        link = Link(stack.enter_context(minio(home)), options.round_trip_ms / 1000) if site == "s3" else None
        kind, _, variant = name.partition("-")
        classes: dict[str, Callable[..., System]] = {"cairn": Cairn, "juicefs": JuiceFS, "rclone": Rclone}
        system = classes[kind](home, link, str(options.cairn) if kind == "cairn" else kind, variant)
        system.mount(again=False)
        stack.callback(system.unmount)
        system.warm_up()
        yield from {"small": small_files, "commits": commits, "large": large_file}[row](system, inputs, options)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--sites", nargs="+", choices=["s3", "dir"], default=["s3", "dir"])
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS[:4], help="default: the first four")
    parser.add_argument("--round-trip-ms", type=float, default=30)
    parser.add_argument("--mib", type=positive, default=512, help="of the large file")
    parser.add_argument("--small-files", type=positive, default=1000)
    parser.add_argument("--source-files", type=positive, default=3000)
    parser.add_argument("--source", type=directory, default=Path.home() / ".cargo/registry/src", help="has those files")
    parser.add_argument("--commits", type=positive, default=100, help="at `s3`; twice as many at `dir`")


def programs(options: argparse.Namespace) -> set[str]:
    peers = {name.partition("-")[0] for name in options.systems} - {"cairn"}
    return peers | ({"minio"} if "s3" in options.sites else set())


def main(options: argparse.Namespace) -> None:
    set_credentials()
    table = Table("juicefs")
    with tempfile.TemporaryDirectory(dir=options.dir) as inputs:
        make_inputs(Path(inputs), options)
        for site in options.sites:
            for row in options.rows:
                defers = site == "s3" and row == "small"
                names = [name for name in options.systems if defers or not name.endswith(DEFERRED)]
                for name in in_turns(names, options.rounds) if names else []:
                    for work, sample in on_new_system(options, Path(inputs), site, name, row):
                        table.add(f"{site}: {work}", name, sample)
    if not table.rows:
        sys.exit("nothing was measured: the systems that defer their uploads run only the row `small` at `s3`")
    table.report(options.json)
