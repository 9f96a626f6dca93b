"""What is measured. Each step gets the options and the place's root, and gives seconds."""

import argparse
import functools
import hashlib
import os
import random
import shutil
import struct
import sys
import time
from pathlib import Path

from .peers import PEERS
from .places import run

SMALL = 4096
APPENDS = 100


class Unique:
    """Data that no earlier block equals: a store by content would write it once."""

    def __init__(self, length):
        self.data = bytearray(os.urandom(length))
        self.count = int.from_bytes(os.urandom(6), "little")

    def next(self):
        self.count += 1
        struct.pack_into("<Q", self.data, 0, self.count)
        return self.data


def timed(work):
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def spread(work, items, workers):
    """Seconds that `workers` processes take for all items, each for its share."""
    if workers == 1:
        return timed(lambda: work(items))
    go, ready = os.pipe(), os.pipe()
    children = []
    for number in range(workers):
        child = os.fork()
        if child == 0:
            status = 1
            try:
                os.close(go[1])
                os.write(ready[1], b"r")
                os.read(go[0], 1)  # its end is the sign to start
                work(items[number::workers])
                status = 0
            finally:
                os._exit(status)
        children.append(child)
    os.close(go[0])
    for _ in children:
        os.read(ready[0], 1)
    start = time.perf_counter()
    os.close(go[1])
    failed = [child for child in children if os.waitpid(child, 0)[1] != 0]
    elapsed = time.perf_counter() - start
    os.close(ready[0])
    os.close(ready[1])
    if failed:
        sys.exit(f"{len(failed)} of {workers} workers failed")
    return elapsed


def stream_write(options, root):
    def work():
        unique = Unique(1 << 20)
        fd = os.open(f"{root}/stream", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
        for _ in range(options.size_mib):
            block = memoryview(unique.next())
            while block:
                block = block[os.write(fd, block):]
        os.fsync(fd)
        os.close(fd)

    return timed(work)


def remove_stream(options, root):
    return timed(lambda: os.unlink(f"{root}/stream"))


def stream_read(options, root):
    def work():
        buffer, total = memoryview(bytearray(1 << 20)), 0
        fd = os.open(f"{root}/stream", os.O_RDONLY)
        while got := os.readv(fd, [buffer]):
            total += got
        os.close(fd)
        if total != options.size_mib << 20:
            sys.exit(f"{root}/stream: {total} bytes were read of {options.size_mib << 20}")

    return timed(work)


def places_in_stream(options, count):
    pages = (options.size_mib << 20) // SMALL
    step = 0x9E3779B1  # odd, so that no page comes twice before all were there
    return [(i * step % pages) * SMALL for i in range(count)]


def random_read(workers, options, root):
    def work(offsets):
        fd, buffer = os.open(f"{root}/stream", os.O_RDONLY), [bytearray(SMALL)]
        for offset in offsets:
            os.preadv(fd, buffer, offset)
        os.close(fd)

    stream_read(options, root)  # warm
    return spread(work, places_in_stream(options, options.pages * 10), workers)


def cold_random_read(options: argparse.Namespace, root: Path) -> float:
    """One page of each MiB, so that no read profits from an earlier one."""
    def work() -> None:
        fd, buffer = os.open(f"{root}/stream", os.O_RDONLY), [bytearray(SMALL)]
        for offset in offsets:
            os.preadv(fd, buffer, offset)
        os.close(fd)

    generator = random.Random(1)
    offsets = [(mib << 20) + generator.randrange(256) * SMALL for mib in range(options.size_mib)]
    generator.shuffle(offsets)
    return timed(work)


def random_write(options, root):
    def work():
        unique, fd = Unique(SMALL), os.open(f"{root}/stream", os.O_WRONLY)
        for offset in places_in_stream(options, options.pages):
            os.pwrite(fd, unique.next(), offset)
        os.fsync(fd)
        os.close(fd)

    return timed(work)


def append(options, root):
    path, unique = f"{root}/appended", Unique(SMALL)
    with open(path, "wb") as file:
        file.truncate(options.append_to_gib << 30)
        os.fsync(file.fileno())

    def work():
        fd = os.open(path, os.O_WRONLY | os.O_APPEND)
        for _ in range(APPENDS):
            os.write(fd, unique.next())
            os.fsync(fd)
        os.close(fd)

    elapsed = timed(work)
    os.unlink(path)
    return elapsed


def car(importing, options, root):
    """The stream into a CAR archive, or that into a new volume: the place's own has all blocks
    already. Elsewhere the same is read, hashed and written."""
    archive, new = options.work / f"{root.parent.name}.car", options.work / "importing"
    source, target = (archive, new / "imported") if importing else (root / "stream", archive)

    def copy():
        digest = hashlib.sha256()
        with open(source, "rb") as read, open(target, "wb") as written:
            while block := read.read(1 << 20):
                digest.update(block)
                written.write(block)
            written.flush()
            os.fsync(written.fileno())

    new.mkdir()
    if not root.parent.name.startswith("cairn"):
        elapsed = timed(copy)
    elif importing:
        (new / "mount").mkdir()
        run(options.cairn, "mount", new / "mount", "--volume", new / "volume")
        try:
            elapsed = timed(lambda: run(options.cairn, "import", source, new / "mount/imported"))
        finally:
            run(options.cairn, "umount", new / "mount")
    else:
        elapsed = timed(lambda: run(options.cairn, "export", source, "-o", target))
    shutil.rmtree(new)
    if importing:
        archive.unlink()
    return elapsed


def small_paths(options, root):
    return [f"{root}/small/{i % 100:02}/{i:06}" for i in range(options.files)]


def create(sync, paths):
    unique = Unique(SMALL)
    for path in paths:
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        os.write(fd, unique.next())
        if sync:
            os.fsync(fd)
        os.close(fd)


def stat(paths):
    for path in paths:
        if os.stat(path).st_size != SMALL:
            sys.exit(f"{path} has a wrong size")


def read(paths):
    for path in paths:
        fd = os.open(path, os.O_RDONLY)
        if len(os.read(fd, SMALL + 1)) != SMALL:
            sys.exit(f"{path} was read short")
        os.close(fd)


def rename(paths):
    for path in paths:
        os.rename(path, f"{path}.moved")


def unlink(paths):
    for path in paths:
        os.unlink(f"{path}.moved")


def make_directories(paths):
    for path in paths:
        os.mkdir(f"{path}.d")


def small_create(workers, sync, options, root):
    for i in range(100):
        os.makedirs(f"{root}/small/{i:02}")
    return spread(functools.partial(create, sync), small_paths(options, root), workers)


def small_each(work, workers, options, root):
    return spread(work, small_paths(options, root), workers)


def remove_small(options, root):
    return timed(lambda: shutil.rmtree(f"{root}/small"))


def numbered_paths(top, count):
    return [f"{top}/{i // 10_000}/{i // 100 % 100}/{i:07}" for i in range(count)]


def make_files(paths):
    """Of 200 bytes each, with their directories."""
    unique, folder = Unique(200), None
    for path in paths:
        if folder != os.path.dirname(path):
            folder = os.path.dirname(path)
            os.makedirs(folder, exist_ok=True)
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        os.write(fd, unique.next())
        os.close(fd)


def make_walked(options, root):
    return spread(make_files, numbered_paths(f"{root}/walked", options.walked_files), 1)


def list_wide(options, root):
    """Names of one large directory."""
    count = 0

    def work():
        nonlocal count
        count = sum(1 for _ in os.scandir(f"{root}/wide"))

    elapsed = timed(work)
    if count != options.entries:
        sys.exit(f"{root}/wide: {count} names of {options.entries}")
    return elapsed


def make_wide(options, root):
    os.mkdir(f"{root}/wide")
    work = lambda: [os.mknod(f"{root}/wide/{i:07}") for i in range(options.entries)]
    return timed(work)


def command(words, options, root):
    """Times a command in the place; names in braces are those of `inputs`."""
    words = [word.format(**options.inputs) for word in words.split()]
    environment = dict(os.environ, CARGO_TARGET_DIR="crate/target")
    return timed(lambda: run(*words, cwd=root, env=environment))


class Step:
    """One line of the table."""

    def __init__(self, name, work, amount=None, cold=False, warm=False, once=False, bars=(), quorum_bars=(),
                 leaves=None, reads=False):
        self.name, self.work, self.cold, self.warm = name, work, cold, warm
        # It makes what all rounds look at.
        self.once = once
        # Of 1 MiB, that it writes into: Cairn is to hash twice as much at most.
        self.leaves = leaves
        # It only reads the stream.
        self.reads = reads
        self.bars = {"cairn": dict(bars), "cairn-passthrough": dict(bars if reads else ()),
                     "cairn-quorum": dict(quorum_bars)}
        # (how many, of what unit a second); None: seconds are shown.
        self.amount = amount

    def shown(self, seconds):
        if self.amount is None:
            return f"{seconds:,.2f} s"
        count, unit = self.amount
        return f"{count / seconds:,.0f} {unit}"


def rows(options):
    """The steps by row. A bar is the least speed beside a place that Cairn is to have."""
    files, mib = (options.files, "/s"), (options.size_mib, "MiB/s")
    by = lambda workers: f", {workers} processes" if workers > 1 else ""
    pages, both = (options.pages, "/s"), (1, options.processes)
    on_tree = lambda words, **rest: Step(f"`{words.split(' {')[0]}`", functools.partial(command, words), **rest)
    found = {
        "stream": [
            Step(f"write {options.size_mib} MiB, fsync", stream_write, mib, bars={"disk": 0.95},
                 # Three copies are written.
                 quorum_bars={"disk": 0.3}),
            Step("read pages of 4 KiB at random, cold", cold_random_read, (options.size_mib, "/s"), reads=True,
                 cold=True, bars={"disk": 0.3}),
            Step("read it, cold", stream_read, mib, reads=True, cold=True, bars={"disk": 0.95}),
            Step("read it, warm", stream_read, mib, reads=True, warm=True, bars={"disk": 0.95}),
        ],
        "car": [
            Step(f"write {options.size_mib} MiB, fsync", stream_write, mib),
            Step("export it as a CAR", functools.partial(car, False), mib, bars={"disk": 0.8}),
            Step("import that", functools.partial(car, True), mib, bars={"disk": 0.8}),
        ],
        "pages": [
            Step(f"write {options.size_mib} MiB, fsync", stream_write, mib),
            *[
                Step(f"read pages of 4 KiB, warm{by(workers)}", functools.partial(random_read, workers),
                     (options.pages * 10, "/s"), reads=True, bars={"disk": 0.9})
                for workers in both
            ],
            Step("write pages of 4 KiB, fsync at the end", random_write, pages, bars={"disk": 0.8},
                 leaves=len({offset >> 20 for offset in places_in_stream(options, options.pages)})),
            Step(f"append 4 KiB, fsync, to {options.append_to_gib} GiB", append, (APPENDS, "/s"),
                 bars={"disk": 0.8}),
        ],
    }
    for steps in found.values():
        steps.append(Step("remove it", remove_stream))
    for row, workers in [("small", 1), ("small-many", options.processes)]:
        each = lambda work: functools.partial(small_each, work, workers)
        make = functools.partial(small_create, workers, False)
        found[row] = [
            Step(f"create {options.files:,} files of 4 KiB{by(workers)}", make, files,
                 bars={"libfuse": 1.25, "bare-tmpfs": 0.67, **dict.fromkeys(PEERS, 3)},
                 quorum_bars={"cairn": 0.4}),
            Step(f"stat them, warm{by(workers)}", each(stat), files, warm=True, bars={"disk": 0.9}),
            Step(f"open and read them, warm{by(workers)}", each(read), files, warm=True, bars={"disk": 0.5}),
            Step(f"open and read them, cold{by(workers)}", each(read), files, cold=True),
            Step(f"rename them{by(workers)}", each(rename), files, bars={"libfuse": 1}),
            Step(f"unlink the files{by(workers)}", each(unlink), files, bars={"libfuse": 1}),
            Step(f"make as many directories{by(workers)}", each(make_directories), files, bars={"libfuse": 1}),
            Step("remove the directories", remove_small),
        ]
    found["synced"] = [
        step
        for workers in both
        for step in [
            Step(f"create {options.files:,} files, fsync each{by(workers)}",
                 functools.partial(small_create, workers, True), files, bars={"disk": 1}),
            Step("remove them", remove_small),
        ]
    ]
    found["walk"] = [
        Step(f"make {options.walked_files:,} files", make_walked, (options.walked_files, "/s"), once=True),
        *[
            Step(f"`{words}`, {heat}", functools.partial(command, f"{words} walked"), cold=heat == "cold",
                 warm=heat == "warm", bars={"disk": 0.5 if heat == "cold" else 0.83})
            for words in ["find", "ls -lR", "du -s"]
            for heat in ["cold", "warm"]
        ],
    ]
    found["tree"] = [
        on_tree("cp -a {tree} tree", bars={"libfuse": 1.11}),
        on_tree("rm -rf tree", bars={"libfuse": 1.11}),
        on_tree("tar xf {tar}", bars={"libfuse": 1.11}),
        on_tree("rm -rf tree", bars={"libfuse": 1.11}),
    ]
    found["git"] = [
        on_tree("git clone --quiet --no-local {repository} clone", bars={"disk": 0.67}),
        Step("`git status`, cold", functools.partial(command, "git -C clone status"), cold=True),
        Step("`git status`, warm", functools.partial(command, "git -C clone status"), warm=True,
             bars={"disk": 0.83}),
        # After a listing or a read that reached a FUSE filesystem, the kernel asks once for the time of access.
        Step("`git status`, warm, once more", functools.partial(command, "git -C clone status"), warm=True),
        on_tree("rm -rf clone"),
    ]
    found["build"] = [
        on_tree("cp -r {crate} crate"),
        Step("`cargo build`", functools.partial(command, "cargo build --offline --manifest-path crate/Cargo.toml"),
             bars={"disk": 0.91}),
        on_tree("rm -rf crate"),
    ]
    found["wide"] = [
        Step(f"{options.entries:,} empty files in one directory", make_wide, (options.entries, "/s"), once=True),
        Step("list them, cold", list_wide, (options.entries, "/s"), cold=True, bars={"disk": 0.33}),
    ]
    return found
