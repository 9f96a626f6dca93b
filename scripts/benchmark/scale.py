"""Cairn alone, with ever more files and ever larger ones: what has no counterpart on a bare disk."""

import json
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import time

from .flames import flame
from .places import Cairn, drop_caches, run, say
from .steps import SMALL, Unique, make_files, numbered_paths, spread, timed


class Growing(Cairn):
    """With one directory to be recovered from; each file has two copies."""

    name = "scale"

    def __init__(self, options):
        super().__init__(options)
        self.backends, self.volume = 1, self.home / "volume"
        self.backend = f"file://{self.home}/backend-0?domain=bench-0"
        self.cairn("init", "--backend", self.backend, "--policy", "min=1,target=2")

    def cairn(self, *words):
        return timed(lambda: run(self.options.cairn, *words, "--volume", self.volume))

    def recover(self, volume):
        words = [self.options.cairn, "recover", "--from", self.backend, "--volume", volume]
        process = subprocess.Popen(words, stdout=subprocess.DEVNULL)
        with flame(self.options, "recover", process):
            if process.wait() != 0:
                sys.exit("scripts/bench: the recovery failed")

    def prove(self):
        """Waits until all copies were read back, which changes their rows; half an hour at most."""
        for _ in range(3600):
            if json.loads(run(self.options.cairn, "status", self.root, "--json"))["pins"]["unverified"] == 0:
                return
            time.sleep(0.5)
        sys.exit("scripts/bench: copies are not read back")

    def median(self, work):
        return statistics.median(work() for _ in range(self.options.rounds))

    def mount_cold(self):
        self.unmount()
        drop_caches()
        # The program itself is not what is measured.
        self.options.cairn.read_bytes()
        return timed(self.mount)


def bytes_below(folder):
    return sum(path.stat().st_blocks * 512 for path in folder.rglob("*"))


def with_files(place, have, count):
    """(what, figure, bar) after the volume has grown to `count` files."""
    paths = numbered_paths(f"{place.root}/files", count)
    changed = paths[::max(1, count // 10_000)][:10_000]
    yield "create, us a file", spread(make_files, paths[have:], 1) / (count - have) * 1e6, None
    yield "copies read back after that, us a file", timed(place.prove) / (count - have) * 1e6, None
    place.settle()
    yield "resident while they are made, MiB", place.resident_mib(most=True), 512
    with flame(place.options, "base checkpoint", place.process):
        yield "base checkpoint, s", place.median(lambda: place.cairn("checkpoint", "--base")), 5
    yield "its Parquet, B a file", bytes_below(max(place.volume.glob("checkpoints/base-*"))) / count, 80

    def delta():
        for path in changed:
            os.utime(path)
        return place.cairn("checkpoint", "--now") * 1000

    yield f"delta of {len(changed):,} inodes, ms", place.median(delta), 100
    yield "mount, cold, s", place.median(place.mount_cold), 1
    place.settle()
    yield "resident when idle, MiB", place.resident_mib(), 150
    yield "`du`, cold, us a file", timed(lambda: run("du", "-s", place.root)) / count * 1e6, None
    yield "resident while walking, MiB", place.resident_mib(most=True), 512
    place.unmount()
    yield "metadata on the disk, B a file", bytes_below(place.volume / "meta") / count, 400
    # From a copy, as a recovered volume takes its backend over.
    with_copy = place.home / "recovered"
    backend = place.home / "backend-0"
    backend.rename(place.home / "aside")

    def recovery():
        # Files of a backend are replaced, never changed.
        run("cp", "-al", place.home / "aside", backend)
        os.sync()
        elapsed = timed(lambda: place.recover(with_copy))
        for folder in (with_copy, backend):
            shutil.rmtree(folder)
        return elapsed

    yield "`recover`, s", place.median(recovery), 15
    (place.home / "aside").rename(backend)
    place.mount()


def with_size(place, size):
    """(what, figure, bar) of a sparse file."""
    path, unique = pathlib.Path(place.root, f"sparse-{size}"), Unique(SMALL)
    with open(path, "wb", buffering=0) as file:
        file.truncate(size)

        def change():
            os.pwrite(file.fileno(), unique.next(), size // 2)
            os.fsync(file.fileno())
            os.getxattr(path, "user.cairn.cid")

        change()
        yield "write 4 KiB, fsync, ask for the CID, ms", place.median(lambda: timed(change)) * 1000, None
    path.unlink()


def noted(column, figures):
    found = {}
    for what, figure, bar in figures:
        say(f"scale, {column}: {what}: {figure:,.2f}")
        found[what] = dict(figure=figure, bar=bar)
    return column, found


def measure(options):
    """Two tables: by column and line, a figure and the most that it is to be."""
    place = Growing(options)
    counts = [count for count in (10_000, 100_000) if count < options.entries] + [options.entries]
    sizes = {"1 MiB": 1 << 20, "1 GiB": 1 << 30, "100 GiB": 100 << 30}
    place.mount()
    try:
        return [
            dict(noted(f"{name}, sparse", with_size(place, size)) for name, size in sizes.items()),
            dict(noted(f"{count:,} files", with_files(place, have, count))
                 for have, count in zip([0, *counts], counts)),
        ]
    finally:
        place.unmount()


def table(options, columns):
    """Lines of Markdown; bars are of the last column."""
    yield f"| cairn `{options.level}`, one directory | " + " | ".join(columns) + " | bar |"
    yield "|---|" + "---:|" * (len(columns) + 1)
    for what, last in list(columns.values())[-1].items():
        figures = (column[what]["figure"] for column in columns.values())
        cells = [f"{figure:,.{2 if figure < 20 else 0}f}" for figure in figures]
        bar = last["bar"] and f"{last['bar']}: {'met' if last['figure'] <= last['bar'] else 'missed'}"
        yield f"| {what} | " + " | ".join(cells) + f" | {bar or ''} |"
