"""Times a copy into a mount with a Kubo backend beside `ipfs add`, until Kubo has pinned the data.

Each measurement has a new, offline Kubo node on loopback. It does not flush its writes, for either system.
CPU time and memory leave that node out.
"""

import argparse
import os
import random
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .harness import MIB, Sample, Table, in_turns, measure, positive, run, wait_for


@contextmanager
def node(repository: Path) -> Iterator[int]:
    """Yields the port of its RPC API."""
    os.environ.update(IPFS_PATH=str(repository), IPFS_TELEMETRY="off")
    run("ipfs", "init", "--profile", "test,unixfs-v1-2025")
    address = repository / "api"
    with subprocess.Popen(["ipfs", "daemon", "--offline"], stdout=subprocess.DEVNULL) as daemon:
        try:
            wait_for(address.exists, 60)
            yield int(address.read_text().rpartition("/")[2])
        finally:
            daemon.kill()


def copy_to_mount(cairn: Path, tree: Path, home: Path, port: int) -> Sample:
    root = home / "mount"
    root.mkdir()

    def copy() -> None:
        run("cp", "-a", tree, root)
        run(cairn, "sync", root)

    backend = f"ipfs://127.0.0.1:{port}?durable=1&domain=kubo&public=1"
    run(cairn, "mount", root, "--volume", home / "volume", "--backend", backend, "-o", "wait_on=fsync")
    try:
        pid = int((home / "volume/lock").read_text().split()[0])
        return measure(copy, lambda: [pid])
    finally:
        run(cairn, "umount", root)


def on_new_node(options: argparse.Namespace, tree: Path, system: str) -> Sample:
    with tempfile.TemporaryDirectory(dir=options.dir) as home, node(Path(home, "kubo")) as port:
        if system == "cairn":
            return copy_to_mount(options.cairn, tree, Path(home), port)
        return measure(lambda: run("ipfs", "add", "--quieter", "--recursive", tree))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--files", type=positive, default=10_000, help="of 4 KiB")
    parser.add_argument("--mib", type=positive, default=1024, help="of the large file")


def programs(options: argparse.Namespace) -> set[str]:
    return {"ipfs"}


def main(options: argparse.Namespace) -> None:
    generator = random.Random(1)
    table = Table("ipfs add")
    # The number of files, the pieces of each, and their size.
    shapes = {f"{options.files:,} files of 4 KiB": (options.files, 1, 4096), f"{options.mib} MiB": (1, options.mib, MIB)}
    for row, (files, pieces, size) in shapes.items():
        with tempfile.TemporaryDirectory(dir=options.dir) as tree:
            for number in range(files):
                path = Path(tree, str(number // 100), str(number))
                path.parent.mkdir(exist_ok=True)
                with path.open("wb") as file:
                    file.writelines(generator.randbytes(size) for _ in range(pieces))
            for system in in_turns(["cairn", "ipfs add"], options.rounds):
                table.add(row, system, on_new_node(options, Path(tree), system))
    table.report(options.json)
