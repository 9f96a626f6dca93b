"""Times writes of every size beside JuiceFS, in steps of four times, with one and with eight writers.

    new        creates, writes and closes files of 1 KiB to 1 GiB
    upload     sends the same files to Cairn's HTTP API; JuiceFS has none, and runs `new` again
    append     appends 512 bytes to 4 MiB to a file, and calls `fsync` each time
    overwrite  does the same at random places of a file of 64 MiB

Cairn has default settings and one backend. The site `dir` is a directory, `slow` is one on the
simulated disk of the suite `everyday`, which needs root, and `s3` is MinIO behind a round trip. A
point's time runs until its data is in the store and `sync` has returned. Cairn keeps small changes
in its journal there, and seals them into blocks later. That is forced after each point, and its
time is listed apart.
"""

import argparse
import http.client
import os
import random
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import count, product
from pathlib import Path

from . import everyday, mounts
from .harness import MIB, Table, free_port, in_turns, positive, run, touch_free_memory
from .mounts import Rows, System
from .plot import Curves, draw, size_label
from .s3 import Link, minio, set_credentials

FILE_SIZES = [1024 * 4**step for step in range(11)]
CHANGE_SIZES = [*(512 * 4**step for step in range(7)), 4 * MIB]
SIZES = {"new": FILE_SIZES, "upload": FILE_SIZES, "append": CHANGE_SIZES, "overwrite": CHANGE_SIZES}
# By site, the most calls and bytes of one point. Each writer makes at least one call.
CALLS = {"dir": 512, "slow": 32, "s3": 32}
BYTES = {"dir": 256 * MIB, "slow": 64 * MIB, "s3": 128 * MIB}
# A point whose writers would together write more is left out.
MAX_BYTES = 2048 * MIB
OVERWRITTEN_BYTES = 64 * MIB
POOL_BYTES = 64 * MIB


@dataclass(frozen=True)
class Series:
    """The points that one filesystem runs, from the smallest size to the largest."""

    site: str
    work: str
    writers: int

    def label(self, size: int) -> str:
        return f"{self.site}: {self.work}, {size_label(size)}, {self.writers} at a time"


class Data:
    """Random bytes that cost no time to produce. Each piece begins elsewhere in a pool, so no two are equal."""

    def __init__(self) -> None:
        self.pool = memoryview(random.Random(3).randbytes(POOL_BYTES + 4 * MIB))
        self.taken = count()

    def take(self, size: int) -> memoryview:
        start = next(self.taken) * 1_048_583 % POOL_BYTES
        return self.pool[start : start + size]

    def pieces(self, size: int) -> Iterator[memoryview]:
        for offset in range(0, size, MIB):
            yield self.take(min(MIB, size - offset))


class Cairn(mounts.Cairn):
    """A mount with one backend, and with the HTTP API."""

    def prepare(self, again: bool) -> list[str | Path]:
        url = f"s3://bench/cairn?endpoint={self.link.url}" if self.link else f"file://{self.store}/cairn?domain=a"
        self.address = f"127.0.0.1:{free_port()}"
        options = [f"--backend={url}", f"--http={self.address}"]
        return [self.program, "mount", self.root, "--foreground", "--volume", self.cache, *options]

    def warm_up(self) -> None:
        super().warm_up()
        self.token = run(self.program, "token", "create", "bench", self.root, "--role=admin").strip()

    def flush(self) -> None:
        """Every call has waited for the one backend."""

    def seal(self) -> None:
        run(self.program, "sync", self.root)
        os.sync()

    def upload(self, names: list[str], size: int, data: Data) -> None:
        headers = {"Authorization": f"Bearer {self.token}", "Content-Length": str(size)}
        with closing(http.client.HTTPConnection(self.address)) as connection:
            for name in names:
                connection.request("PUT", f"/api/files/{name}", data.pieces(size), headers)
                response = connection.getresponse()
                body = response.read()
                if response.status != http.client.CREATED:
                    sys.exit(f"an upload failed with {response.status}: {body!r}")


def write_new(path: Path, size: int, data: Data) -> None:
    with path.open("xb", buffering=0) as file:
        file.writelines(data.pieces(size))


def write_synced(path: Path, offsets: list[int], size: int, data: Data) -> None:
    with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb", buffering=0) as file:
        for offset in offsets:
            os.pwrite(file.fileno(), data.take(size), offset)
            os.fsync(file.fileno())


def write(system: System, series: Series, size: int, calls: int, data: Data, name: str) -> None:
    """Does the work of one writer, whose files begin with `name`."""
    if series.work == "append":
        write_synced(system.root / name, [call * size for call in range(calls)], size, data)
    elif series.work == "overwrite":
        places = random.Random(name).choices(range(OVERWRITTEN_BYTES // size), k=calls)
        write_synced(system.root / name, [place * size for place in places], size, data)
    elif series.work == "upload" and isinstance(system, Cairn):
        system.upload([f"{name}-{call}" for call in range(calls)], size, data)
    else:
        for call in range(calls):
            write_new(system.root / f"{name}-{call}", size, data)


def time_point(system: System, series: Series, size: int, data: Data) -> Rows:
    calls = max(1, min(CALLS[series.site], BYTES[series.site] // size) // series.writers)
    names = [f"{size}-{writer}" for writer in range(series.writers)]
    if series.work == "overwrite":
        for name in names:
            write_new(system.root / name, OVERWRITTEN_BYTES, data)

    def work() -> None:
        with ThreadPoolExecutor(series.writers) as pool:
            list(pool.map(lambda name: write(system, series, size, calls, data, name), names))

    touch_free_memory(64 + 5 * calls * series.writers * size // MIB)
    sample = system.measure_write(work)
    sample["ms per call"] = 1000 * sample["s"] / calls
    if isinstance(system, Cairn):
        sample["s to seal"] = system.measure(system.seal)["s"]
    yield series.label(size), sample


def sizes_of(series: Series, options: argparse.Namespace) -> list[int]:
    largest = min(options.largest, MAX_BYTES // series.writers)
    return [size for size in SIZES[series.work] if options.smallest <= size <= largest]


def on_new_system(options: argparse.Namespace, series: Series, name: str, data: Data) -> Rows:
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir)))
        link = Link(stack.enter_context(minio(home)), options.round_trip_ms / 1000) if series.site == "s3" else None
        system = Cairn(home, link, str(options.cairn), "") if name == "cairn" else mounts.JuiceFS(home, link, name, "")
        if series.site == "slow":
            stack.enter_context(everyday.slow_disk(home, system.store, 8192))
        system.mount(again=False)
        stack.callback(system.unmount)
        system.warm_up()
        for size in sizes_of(series, options):
            yield from time_point(system, series, size, data)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", nargs="+", choices=list(SIZES), default=list(SIZES))
    parser.add_argument("--sites", nargs="+", choices=list(CALLS), default=list(CALLS))
    parser.add_argument("--writers", nargs="+", type=positive, default=[1, 8])
    parser.add_argument("--smallest", type=positive, default=1, metavar="BYTES", help="leaves out smaller sizes")
    parser.add_argument("--largest", type=positive, default=MAX_BYTES, metavar="BYTES", help="leaves out larger sizes")
    parser.add_argument("--round-trip-ms", type=float, default=30)
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draws the ratios there, as SVG")


def programs(options: argparse.Namespace) -> set[str]:
    by_site = {"dir": set(), "slow": {"bindfs", "strace"}, "s3": {"minio"}}
    return {"juicefs"}.union(*(by_site[site] for site in options.sites))


def main(options: argparse.Namespace) -> None:
    if "slow" in options.sites and os.geteuid() != 0:
        sys.exit("the site `slow` needs a loop device: run it as root, or choose other --sites")
    set_credentials()

    data = Data()
    table = Table("juicefs")
    panels: dict[tuple[str, str], Curves] = {}
    for site, work, writers in product(options.sites, options.rows, options.writers):
        series = Series(site, work, writers)
        for name in in_turns(["cairn", "juicefs"], options.rounds):
            for label, sample in on_new_system(options, series, name, data):
                table.add(label, name, sample)
        ratios = {size: table.ratio(series.label(size), "cairn") for size in sizes_of(series, options)}
        panels.setdefault((site, work), {})[f"{writers} at a time"] = ratios

    table.report(options.json)
    if options.plot:
        options.plot.write_text(draw(panels, "Cairn's time as a multiple of JuiceFS's; lower is better"))
