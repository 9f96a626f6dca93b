"""Times what people do all day, on Cairn with default settings and one directory backend, beside the
bare disk, bindfs and JuiceFS.

A row's time runs until its data is in the store and `sync` has returned. The row `slow-photos` puts
the store on a simulated disk whose flushes take 15 ms each, one at a time, as on a spinning USB
disk. It needs root.
"""

import argparse
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from . import mounts
from .harness import MIB, Table, directory, in_turns, positive, run, wait_for
from .mounts import Rows, System
from .s3 import set_credentials

SYSTEMS = ["disk", "bindfs", "cairn", "juicefs", "rclone", "cairn-encrypted"]
ROWS = ["tree", "saves", "photos", "slow-photos"]
PHOTO_BYTES = 4_000_000
FLUSH_MICROSECONDS = 15_000
GIT = "git -c gc.auto=0 -c user.name=bench -c user.email=bench@example.org"


class Disk(System):
    """The store's directory itself."""

    def prepare(self, again: bool) -> list[str | Path]:
        return []

    def mount(self, again: bool) -> None:
        self.root = self.store

    def flush(self) -> None:
        """Each write is in the store already."""


class Bindfs(System):
    """What FUSE alone costs."""

    def prepare(self, again: bool) -> list[str | Path]:
        return ["bindfs", "-f", "--no-allow-other", self.store, self.root]

    def unmount(self) -> None:
        if self.process:
            run("fusermount3", "-u", self.root)
            self.process.wait(300)
            self.process = None

    def flush(self) -> None:
        """Each write is in the store already."""


class Cairn(mounts.Cairn):
    def prepare(self, again: bool) -> list[str | Path]:
        url = f"file://{self.store}/cairn?domain=a" + "&encrypt=1" * self.encrypted
        return [self.program, "mount", self.root, "--foreground", "--volume", self.cache, f"--backend={url}"]


@contextmanager
def slow_disk(home: Path, mountpoint: Path, mebibytes: int) -> Iterator[Callable[[], int]]:
    """Mounts ext4 on a loop device, which turns each flush into an `fsync` of its image. A bindfs with one thread
    serves the image, and strace delays its syncs. Yields a function that counts them."""
    images = home / "images"
    delayed = home / "delayed"
    trace = home / "flushes"
    images.mkdir()
    delayed.mkdir()
    run("truncate", f"--size={mebibytes}M", images / "disk")
    run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", images / "disk")

    syncs = "fsync,fdatasync"
    delay = ["-f", "--seccomp-bpf", "-e", f"trace={syncs}", "-e", f"inject={syncs}:delay_enter={FLUSH_MICROSECONDS}"]
    with ExitStack() as stack:
        command: list[str | Path] = ["strace", "-qq", "-o", trace, *delay, "bindfs", "-f", images, delayed]
        server = stack.enter_context(subprocess.Popen(command))
        wait_for(lambda: delayed.is_mount() or server.poll() is not None)
        stack.callback(run, "umount", "--lazy", delayed)
        run("mount", "-o", "loop", delayed / "disk", mountpoint)
        stack.callback(run, "umount", mountpoint)
        yield lambda: trace.read_text().count("sync(")


def source_tree(system: System, inputs: Path, options: argparse.Namespace) -> Rows:
    steps = {
        f"`tar x` of {options.source_files:,} source files": 'tar xf "$INPUTS/sources.tar"',
        "`git add` and `git commit`": f"cd sources && git init -q && {GIT} add -A && {GIT} commit -qm first",
        "5 times `git status`": "cd sources && for _ in 1 2 3 4 5; do git status; done",
        "3 times `grep -r`": "for _ in 1 2 3; do grep -rc --exclude-dir=.git e sources; done",
        "3 times `ls -lR`": "for _ in 1 2 3; do ls -lR sources; done",
        "`rm -r`": "rm -rf sources",
    }
    for row, script in steps.items():

        def work(script: str = script) -> None:
            run("sh", "-ec", f'cd "$ROOT"; {script}', ROOT=str(system.root), INPUTS=str(inputs))

        yield row, system.measure_write(work)


def save_document(path: Path, count: int) -> None:
    """Replaces a file as an editor does."""
    new = path.with_suffix(".tmp")
    for _ in range(count):
        with new.open("wb") as file:
            file.write(os.urandom(20_000))
            file.flush()
            os.fsync(file.fileno())
        new.rename(path)


def saves(system: System, inputs: Path, options: argparse.Namespace) -> Rows:
    root = system.root
    yield "200 saves of a document", system.measure_write(lambda: save_document(root / "document", 200))
    yield "100 SQLite commits", system.measure_write(lambda: mounts.commit_rows(root / "db", 100, "delete"))


def photos(system: System, inputs: Path, options: argparse.Namespace) -> Rows:
    copied = system.measure_write(lambda: run("cp", "-r", inputs / "photos", system.root))
    run("diff", "-r", inputs / "photos", system.root / "photos")
    yield f"copy {options.photos} photos of 4 MB", copied


def make_inputs(inputs: Path, options: argparse.Namespace) -> None:
    if "tree" in options.rows:
        mounts.make_inputs(inputs, argparse.Namespace(**vars(options) | {"rows": ["small"], "small_files": 0}))
        run("tar", "cf", inputs / "sources.tar", "-C", inputs, "sources")
        shutil.rmtree(inputs / "sources")

    generator = random.Random(2)
    (inputs / "photos").mkdir()
    for number in range(options.photos):
        (inputs / "photos" / f"{number}.jpg").write_bytes(generator.randbytes(PHOTO_BYTES))


def on_new_system(options: argparse.Namespace, inputs: Path, name: str, row: str) -> Rows:
    classes: dict[str, Callable[..., System]] = {
        "disk": Disk,
        "bindfs": Bindfs,
        "cairn": Cairn,
        "juicefs": mounts.JuiceFS,
        "rclone": mounts.Rclone,
    }
    kind, _, variant = name.partition("-")

    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir)))
        system = classes[kind](home, None, str(options.cairn) if kind == "cairn" else kind, variant)
        count_flushes = None
        if row == "slow-photos":
            mebibytes = 1024 + 2 * options.photos * PHOTO_BYTES // MIB
            count_flushes = stack.enter_context(slow_disk(home, system.store, mebibytes))
        system.mount(again=False)
        stack.callback(system.unmount)
        system.warm_up()

        if count_flushes is None:
            yield from {"tree": source_tree, "saves": saves, "photos": photos}[row](system, inputs, options)
            return
        before = count_flushes()
        for work, sample in photos(system, inputs, options):
            yield f"{work} to a slow disk", sample | {"flushes": count_flushes() - before}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS[:4], help="default: the first four")
    parser.add_argument("--photos", type=positive, default=60)
    parser.add_argument("--source-files", type=positive, default=3000)
    parser.add_argument("--source", type=directory, default=Path.home() / ".cargo/registry/src", help="has those files")


def programs(options: argparse.Namespace) -> set[str]:
    peers = {name.partition("-")[0] for name in options.systems} - {"cairn", "disk"}
    return peers | {"git"} | ({"bindfs", "strace"} if "slow-photos" in options.rows else set())


def main(options: argparse.Namespace) -> None:
    if "slow-photos" in options.rows and os.geteuid() != 0:
        sys.exit("the row `slow-photos` needs a loop device: run it as root, or choose other --rows")
    set_credentials()

    table = Table("juicefs" if "juicefs" in options.systems else options.systems[0])
    with tempfile.TemporaryDirectory(dir=options.dir) as inputs:
        make_inputs(Path(inputs), options)
        for row in options.rows:
            for name in in_turns(options.systems, options.rounds):
                for work, sample in on_new_system(options, Path(inputs), name, row):
                    table.add(work, name, sample)
    table.report(options.json)
