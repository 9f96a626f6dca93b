"""Counts what large volumes, slow lines and small changes cost on MinIO, 30 ms away.

Each row is measured at its size and at a tenth of it, plain and encrypted, and ends with a recovery
whose bytes are compared. File contents come from seeds, so no source copy takes space. With several
rounds, a cell has the median and the range.

  line      one file and a backlog, up and down, beside `rclone copy` on an equal line
  priority  the time of an fsync while a backlog is uploaded
  trickle   one small change every 10 s
  image     five random writes of 4 KiB and one fsync a second
  idle      a mount that nobody uses
  volume    write, GC after 1 % was deleted, an outage, the loss of the disk, recovery and refill
  terabytes recovery and GC of a volume in a counting store that synthesises its packs; needs
            `cargo build --profile quickstart --example synthetic_files`, and Python's `cryptography` to encrypt

`trickle` and `idle` first wait 12 minutes for the mount's daily work. With the defaults, a round takes many hours.
"""

import argparse
import json
import multiprocessing
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from .counting_store import FILE_BYTES, CountingStore, SyntheticFile
from .harness import MIB, PATIENCE, peak_mib, positive, run, wait_for, with_range
from .s3 import Link, minio, set_credentials

PAGE = 4096
DAY = 86_400
ROUND_TRIP = 0.03
# The daily recovery check and GC begin within ten minutes of the mount.
DAILY_WORK_SECONDS = 720
# Whether each column is encrypted, and its share of the row's size.
COLUMNS = {"plain-tenth": (False, 0.1), "plain": (False, 1.0), "encrypted-tenth": (True, 0.1), "encrypted": (True, 1.0)}
Figures = Iterator[tuple[str, float]]


def peak_mib_of(*words: str | Path) -> float:
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stdin=subprocess.DEVNULL) as child:
        peak = 0.0
        while child.poll() is None:
            # The usage that `wait4` reports would include this process's memory before the `exec`.
            peak = max(peak, peak_mib(child.pid))
            time.sleep(0.1)
    if child.returncode:
        sys.exit(f"{' '.join(map(str, words[:2]))} failed")
    return peak


def seconds(work: Callable[[], object]) -> float:
    start = time.monotonic()
    work()
    return time.monotonic() - start


def ticks(interval: float, minutes: float) -> Iterator[int]:
    start = time.monotonic()
    for number in range(int(minutes * 60 / interval)):
        yield number
        time.sleep(max(0, start + (number + 1) * interval - time.monotonic()))


@dataclass(frozen=True)
class SeededFile:
    number: int
    size: int
    version: int = 0

    def path(self, top: Path) -> Path:
        return top / str(self.number // 1000) / str(self.number)

    def pieces(self) -> Iterator[bytes]:
        generator = random.Random(f"{self.number}/{self.version}")
        return (generator.randbytes(min(MIB, self.size - start)) for start in range(0, self.size, MIB))

    def write(self, top: Path) -> None:
        self.path(top).parent.mkdir(parents=True, exist_ok=True)
        with self.path(top).open("wb") as file:
            file.writelines(self.pieces())

    def compare(self, top: Path) -> None:
        with self.path(top).open("rb") as file:
            if any(file.read(len(piece)) != piece for piece in self.pieces()) or file.read(1):
                sys.exit(f"{self.path(top)} has other bytes")


@dataclass
class Site:
    """A volume with one backend, behind a line of its own."""

    options: argparse.Namespace
    home: Path
    port: int
    is_encrypted: bool
    # The share of the row's size that is measured.
    share: float

    def __post_init__(self) -> None:
        self.root, self.volume = self.home / "mount", self.home / "volume"
        self.root.mkdir(exist_ok=True)

    def connect(self, bytes_per_second: float = 0) -> None:
        self.link = Link(self.port, ROUND_TRIP, bytes_per_second)
        self.link.bytes_per_second = 0
        self.url = f"s3://bench/{self.home.name}?endpoint={self.link.url}" + "&encrypt=1" * self.is_encrypted

    def cairn(self, *words: str | Path) -> str:
        return run(self.options.cairn, *words, "--volume", self.volume)

    def status(self) -> dict[str, Any]:
        done = subprocess.run([self.options.cairn, "--json", "status", self.root], capture_output=True, check=True)
        status: dict[str, Any] = json.loads(done.stdout)
        return status

    def create(self, wait_on: str = "close") -> None:
        self.cairn("init", "--backend", self.url, "--policy", f"min=2,target=2,wait_on={wait_on}")
        self.cairn("mount", self.root)

    def settle(self) -> None:
        def is_settled() -> bool:
            status = self.status()
            pins = status["pins"]
            return status["state"] == "ok" and not pins["unverified"] and pins["at_target"] == pins["total"]

        self.cairn("sync")
        wait_for(is_settled, PATIENCE, 1)

    def peak_mib(self) -> float:
        return peak_mib(int((self.volume / "lock").read_text().split()[0]))

    def lose_disk(self) -> None:
        run(self.options.cairn, "umount", self.root)
        shutil.rmtree(self.volume)
        self.link.take()

    def recover(self, *options: str) -> None:
        self.cairn("recover", "--from", self.url)
        self.cairn("mount", self.root, *options)

    def write(self, files: list[SeededFile]) -> None:
        for file in files:
            file.write(self.root)

    def compare(self, files: list[SeededFile]) -> None:
        for file in files:
            file.compare(self.root)


def rclone_copy(site: Site, files: list[SeededFile], bytes_per_second: float) -> dict[str, tuple[float, int]]:
    """Returns the seconds and bytes of each direction."""
    link = Link(site.port, ROUND_TRIP, bytes_per_second)
    bucket = f":s3,provider=Minio,env_auth,endpoint='{link.url}':bench/{site.home.name}-rclone"
    remote = ":crypt:" if site.is_encrypted else bucket
    source, copy = site.home / "source", site.home / "copy"
    for file in files:
        file.write(source)

    def measure(direction: str, *paths: str | Path) -> tuple[float, int]:
        link.take()
        took = seconds(lambda: run("rclone", "copy", "--config=", *paths, RCLONE_CRYPT_REMOTE=bucket))
        return took, link.take()[direction]

    return {"up": measure("up", source, remote), "down": measure("down", remote, copy)}


def line(site: Site, megabits: float, count: int) -> Figures:
    rate = megabits * 125_000
    files = [SeededFile(number, int(rate * site.options.line_seconds * site.share / count)) for number in range(count)]
    with ProcessPoolExecutor(1) as pool:
        peer = pool.submit(rclone_copy, replace(site), files, rate)
        site.connect(rate)
        site.create()
        site.settle()
        site.link.bytes_per_second = rate
        site.link.take()
        ours = {"up": (seconds(lambda: site.write(files)) + seconds(lambda: site.cairn("sync")), site.link.take()["up"])}
        site.link.bytes_per_second = 0
        site.lose_disk()
        # A replica would download in the background. The recovery has already fetched some data.
        site.recover("--local-role=cache", "--cache-size=4GiB")
        site.cairn("policy", "set", "min=1,target=1")
        site.cairn("sync")
        run(site.options.cairn, "umount", site.root)
        site.cairn("cache", "drop", "/")
        site.cairn("mount", site.root)
        site.cairn("sync")
        site.link.bytes_per_second = rate
        site.link.take()
        ours["down"] = (seconds(lambda: site.compare(files)), site.link.take()["down"])
        site.link.bytes_per_second = 0
        theirs = peer.result()
    work = f"{megabits:g} Mbit/s, {'one file' if count == 1 else f'{count} files'}"
    for direction, (took, moved) in ours.items():
        yield f"{work}, {direction}: time, of rclone's", took / theirs[direction][0]
        yield f"{work}, {direction}: bytes, of rclone's", moved / theirs[direction][1]


def priority(site: Site) -> Figures:
    rate = 250_000
    files = [SeededFile(number, 3_000_000) for number in range(round(100 * site.share))]
    site.connect(rate)
    site.create("fsync")
    with (site.root / "log").open("wb", buffering=0) as log:
        site.settle()
        site.link.bytes_per_second = rate
        site.write(files)
        times = []
        for _ in ticks(2, min(site.options.minutes, sum(file.size for file in files) / rate / 60)):
            log.write(os.urandom(PAGE))
            times.append(seconds(lambda: os.fsync(log.fileno())))
    site.link.bytes_per_second = 0
    yield "fsync of 4 KiB behind photos at 2 Mbit/s: median, s", statistics.median(times)
    yield "fsync of 4 KiB behind photos at 2 Mbit/s: longest, s", max(times)
    site.settle()
    site.lose_disk()
    site.recover()
    site.compare(files)


def trickle(site: Site) -> Figures:
    files = [SeededFile(number, 200) for number in range(int(site.options.small_files * site.share))]
    site.connect()
    site.create("fsync")
    site.write(files)
    site.settle()
    site.cairn("checkpoint", "--base")
    # This merges and indexes the packs of all files, which is a cost of writing them.
    site.cairn("gc", "--run")
    time.sleep(DAILY_WORK_SECONDS)
    site.settle()
    site.link.take()
    generator = random.Random(1)
    for tick in ticks(10, site.options.minutes):
        number = generator.randrange(len(files))
        files[number] = SeededFile(number, 200, tick + 1)
        files[number].write(site.root)
    counts = site.link.take()
    days = site.options.minutes * 60 / DAY
    yield "files", len(files)
    yield "uploaded, MB a day (extrapolated)", counts["up"] / 1e6 / days
    yield "requests a day (extrapolated)", counts["requests"] / days
    site.cairn("gc", "--run")
    yield "uploaded by the next GC, MB", site.link.take()["up"] / 1e6
    site.lose_disk()
    site.recover()
    site.compare(files)


def image(site: Site) -> Figures:
    file = SeededFile(0, int(site.options.image_mib * site.share) * MIB)
    site.connect()
    site.create()
    site.write([file])
    site.settle()
    site.link.take()
    generator = random.Random(1)
    pages: dict[int, bytes] = {}
    written = 0
    with file.path(site.root).open("r+b", buffering=0) as out:
        for _ in ticks(1, site.options.minutes):
            for offset in (generator.randrange(0, file.size, PAGE) for _ in range(5)):
                pages[offset] = generator.randbytes(PAGE)
                written += os.pwrite(out.fileno(), pages[offset], offset)
            os.fsync(out.fileno())
        while_open = site.link.take()["up"]
    site.settle()
    yield "image, MiB", file.size / MIB
    yield "uploaded while open, of the bytes written", while_open / written
    yield "uploaded at the close, of the image", site.link.take()["up"] / file.size
    site.lose_disk()
    site.recover()
    with file.path(site.root).open("rb") as found:
        for number, piece in enumerate(file.pieces()):
            for start in range(0, MIB, PAGE):
                if found.read(PAGE) != pages.get(number * MIB + start, piece[start:start + PAGE]):
                    sys.exit("the recovered image has other bytes")


def idle(site: Site) -> Figures:
    files = [SeededFile(number, 200) for number in range(int(10_000 * site.share))]
    site.connect()
    site.create("fsync")
    site.write(files)
    site.settle()
    site.link.take()
    # The daily work counts once.
    time.sleep(DAILY_WORK_SECONDS)
    daily = site.link.take()["requests"]
    time.sleep(site.options.minutes * 60)
    yield "requests a day (extrapolated)", daily + site.link.take()["requests"] * DAY / (site.options.minutes * 60)
    site.lose_disk()
    site.recover()
    site.compare(files)


def volume(site: Site) -> Figures:
    count, total = int(site.options.files * site.share), int(site.options.gib * site.share * 1024) * MIB
    generator = random.Random(1)
    # One file in a hundred is a photo, and those hold four fifths of the bytes.
    means = [total // count * 80 if number % 100 == 7 else total // count * 20 // 99 for number in range(count)]
    files = [SeededFile(number, generator.randint(mean // 2, mean * 3 // 2)) for number, mean in enumerate(means)]
    site.connect()
    site.create("fsync")
    yield "files", count
    yield "GiB", sum(file.size for file in files) / (1 << 30)
    yield "write and upload, s", seconds(lambda: site.write(files)) + seconds(site.settle)
    yield "write and upload, peak MiB of memory", site.peak_mib()

    deleted = set(generator.sample(files, count // 100))
    for file in deleted:
        file.path(site.root).unlink()
    files = [file for file in files if file not in deleted]
    size = sum(file.size for file in files)
    site.settle()
    site.link.take()
    yield "GC, s", seconds(lambda: site.cairn("gc", "--run", "--no-grace"))
    counts = site.link.take()
    yield "GC, requests", counts["requests"]
    yield "GC, downloaded, % of the data", 100 * counts["down"] / size

    site.cairn("config", "set", "replication.grace_s=2", "replication.probe_interval_s=2")
    site.link.is_cut = True
    wait_for(lambda: not site.status()["backends"][1]["copies_count"], PATIENCE, 1)
    site.link.take()
    site.link.is_cut = False
    wait_for(lambda: site.status()["state"] == "ok", PATIENCE, 1)
    yield "return after an outage, downloaded, % of the data", 100 * site.link.take()["down"] / size

    site.lose_disk()
    yield "recover, s", seconds(lambda: site.cairn("recover", "--from", site.url))
    yield "recover, requests", site.link.take()["requests"]
    yield "mount and first read, s", seconds(lambda: site.cairn("mount", site.root)) + seconds(lambda: site.compare(files[:1]))
    yield "refill, s", seconds(site.settle)
    yield "refill, downloaded, of the data", site.link.take()["down"] / size
    yield "refill, peak MiB of memory", site.peak_mib()
    site.compare(files)
    if any(file.path(site.root).exists() for file in deleted):
        sys.exit("a deleted file has returned")


def terabytes(site: Site) -> Figures:
    count = int(site.options.synthetic_files * site.share)
    store = CountingStore()
    site.url = f"s3://bench/{site.home.name}?endpoint={store.url}&id=store" + "&encrypt=1" * site.is_encrypted
    site.cairn("init", "--backend", site.url, "--policy", "min=1,target=1,max=1", "--local-role=cache")
    if site.is_encrypted:
        from benchmark.pack_encryption import PackEncryption

        store.encoding = PackEncryption(site.volume)
    catalog = "".join(store.add_packs(site.home.name, count))
    subprocess.run([site.options.synthesiser, site.volume, "store"], input=catalog, text=True, check=True)
    yield "files", count
    yield "TiB", count * FILE_BYTES / (1 << 40)

    def compare(number: int) -> None:
        if SeededFile(number, FILE_BYTES).path(site.root).read_bytes() != SyntheticFile(number).data():
            sys.exit(f"file {number} has other bytes")

    site.cairn("mount", site.root)
    site.cairn("checkpoint", "--base")
    site.cairn("sync", "/0")
    run(site.options.cairn, "umount", site.root)
    shutil.rmtree(site.volume)

    store.round_trip = ROUND_TRIP
    store.take()
    start = time.monotonic()
    yield "recover, peak MiB of memory", peak_mib_of(site.options.cairn, "recover", "--from", site.url, "--volume", site.volume)
    site.cairn("mount", site.root)
    compare(count // 2)
    yield "recover, mount and first read, s", time.monotonic() - start
    counts = store.take()
    yield "the same, requests", counts["requests"]
    yield "the same, MB downloaded", counts["down"] / 1e6
    yield "mount and first read, peak MiB of memory", site.peak_mib()
    if count > site.options.collected_files:
        return

    # The check of every file's blocks and the first GC read each root once.
    store.round_trip = 0
    wait_for(lambda: "recovery_unverified" not in json.dumps(site.status()["safety"]), PATIENCE, 5)
    site.cairn("gc")
    counts = store.take()
    yield "check of all files and a dry run of GC, requests", counts["requests"]
    yield "check of all files and a dry run of GC, MB downloaded", counts["down"] / 1e6
    store.round_trip = ROUND_TRIP
    for number in range(7, count, 100):
        SeededFile(number, FILE_BYTES).path(site.root).unlink()
    start = time.monotonic()
    collected = json.loads(site.cairn("--json", "gc", "--run", "--no-grace"))["places"][1]
    yield "GC, s", time.monotonic() - start
    yield "GC, deleted, % of the data", 100 * collected["deleted_bytes"] / (count * FILE_BYTES)
    counts = store.take()
    yield "GC, requests", counts["requests"]
    yield "GC, MB downloaded", counts["down"] / 1e6
    yield "check and GC, peak MiB of memory", site.peak_mib()
    for number in range(8, count, count // 20 // 100 * 100 or 100):
        compare(number)


def measure(options: argparse.Namespace, port: int, work: Callable[[Site], Figures], column: str) -> dict[str, float]:
    """Runs in a process of its own: a child of another thread would flush the open files when it starts."""
    figures: dict[str, float] = {}
    if Path(options.work, "stopped").exists():
        return figures
    with tempfile.TemporaryDirectory(prefix="site", dir=options.work) as home:
        site = Site(options, Path(home), port, *COLUMNS[column])
        try:
            for what, figure in work(site):
                print(f"{column}: {what}: {figure:,.2f}", file=sys.stderr, flush=True)
                figures[what] = figure
        finally:
            if site.root.is_mount():
                run(options.cairn, "umount", "--force", site.root)
    # The server keeps no state beside its folder, and the next site needs the space.
    if (objects := Path(options.work, "minio/bench", site.home.name)).exists():
        shutil.rmtree(objects)
    return figures


def works_of(row: str, options: argparse.Namespace) -> list[Callable[[Site], Figures]]:
    if row == "line":
        return [partial(line, megabits=megabits, count=count) for megabits in options.megabits for count in (1, 10)]
    return [{work.__name__: work for work in (priority, trickle, image, idle, volume, terabytes)}[row]]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    rows = ["line", "priority", "trickle", "image", "idle", "volume", "terabytes"]
    parser.add_argument("--rows", nargs="+", choices=rows, default=rows)
    parser.add_argument("--columns", nargs="+", choices=COLUMNS, default=list(COLUMNS))
    parser.add_argument("--jobs", type=positive, default=1, help="measurements at once; too many distort the times")
    parser.add_argument("--minutes", type=float, default=60, help="of priority, trickle, image and idle")
    parser.add_argument("--megabits", nargs="+", type=float, default=[0.5, 2, 20], help="per second, of the lines")
    parser.add_argument("--line-seconds", type=float, default=300, help="for which the files fill a line")
    parser.add_argument("--small-files", type=positive, default=1_000_000, help="of trickle")
    parser.add_argument("--image-mib", type=positive, default=2560)
    parser.add_argument("--files", type=positive, default=200_000, help="of volume")
    parser.add_argument("--gib", type=float, default=20, help="of volume; --dir needs 2.5 times this for each job")
    parser.add_argument("--synthetic-files", type=positive, default=1_000_000, help="of terabytes; each has 10.5 MiB")
    parser.add_argument("--collected-files", type=positive, default=1_000_000, help="of terabytes; with more, GC is left out")
    parser.add_argument("--synthesiser", default="target/quickstart/examples/synthetic_files")


def programs(options: argparse.Namespace) -> set[str]:
    if "terabytes" in options.rows and not shutil.which(options.synthesiser):
        sys.exit(f"{options.synthesiser} is missing: cargo build --profile quickstart --example synthetic_files")
    return {"minio", *["rclone"] * ("line" in options.rows)}


@contextmanager
def workers(options: argparse.Namespace) -> Iterator[ProcessPoolExecutor]:
    """After a failure or a signal, the running measurements unmount and end, and no other begins."""
    with ProcessPoolExecutor(options.jobs) as pool:
        try:
            yield pool
        except BaseException:
            Path(options.work, "stopped").touch()
            for worker in multiprocessing.active_children():
                worker.terminate()
            raise


def main(options: argparse.Namespace) -> None:
    set_credentials()
    with (
        tempfile.TemporaryDirectory(dir=options.dir) as options.work,
        minio(Path(options.work)) as port,
        workers(options) as pool,
    ):
        columns = options.columns * options.rounds
        jobs = [(row, [pool.submit(measure, options, port, work, column) for column in columns])
                for row in options.rows for work in works_of(row, options)]
        print(f"| row | figure | {' | '.join(options.columns)} |\n|---|---|{'---:|' * len(options.columns)}")
        figures: dict[str, dict[str, list[float]]] = {}
        for row, results in jobs:
            found = [result.result() for result in results]
            for what in max(found, key=len):
                values = {name: [one[what] for column, one in zip(columns, found) if column == name and what in one]
                          for name in options.columns}
                figures[f"{row}: {what}"] = values
                cells = [with_range(rounds) if rounds else "" for rounds in values.values()]
                print(f"| {row} | {what} | {' | '.join(cells)} |", flush=True)
    if options.json:
        options.json.write_text(json.dumps(figures, indent=1) + "\n")
