"""Times the readers of archives and metadata. Every step starts with cold caches, which needs root.

  extract    `cairn car extract` beside `ipfs-car unpack`, and Kubo's `dag import` with `get`; each ends with `sync`
  inventory  `cairn inventory` beside `find -printf` on the same tree; the memory is the daemon's
  growth     the manual's queries and the rescue script, at a tenth of the files and at all
"""

import argparse
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .harness import MIB, Sample, Table, in_turns, measure, positive, run

SOURCE = Path(__file__).parents[2]
FILES_PER_DIRECTORY = 1000
FIND_FORMAT = r"%P %y %s %T@ %A@ %C@ %u %U %G %m %i %n %l\n"
Command = list[str | Path]


def write_small_files(top: Path, count: int, size: int) -> None:
    for number in range(count):
        folder = top / str(number // FILES_PER_DIRECTORY)
        if number % FILES_PER_DIRECTORY == 0:
            folder.mkdir(parents=True)
        (folder / f"file-{number}").write_bytes(os.urandom(size))


def write_large_file(top: Path, mebibytes: int) -> None:
    top.mkdir()
    with (top / "large").open("wb") as file:
        for _ in range(mebibytes):
            file.write(os.urandom(MIB))


def cold(*commands: Command, daemons: tuple[int, ...] = (), **variables: str) -> Sample:
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3")
    return measure(lambda: [run(*command, **variables) for command in commands], lambda: list(daemons))


@contextmanager
def mounted(options: argparse.Namespace, work: Path, tree: Path) -> Iterator[Path]:
    """Yields a mount with a copy of `tree`. Its volume and its backend are beside it."""
    home = Path(tempfile.mkdtemp(dir=work))
    mount = home / "mount"
    mount.mkdir()
    backend = f"{(home / 'backend').as_uri()}?domain=backend"
    policy = "min=2,target=2,wait_on=fsync"
    run(options.cairn, "init", "--volume", home / "volume", "--backend", backend, "--policy", policy)
    run(options.cairn, "mount", mount, "--volume", home / "volume", XDG_STATE_HOME=str(home))
    try:
        run("cp", "-aT", tree, mount)
        run(options.cairn, "sync", mount)
        run(options.cairn, "checkpoint", "--base", mount)
        yield mount
    finally:
        run(options.cairn, "umount", mount)
        shutil.rmtree(home)


def extract(options: argparse.Namespace, work: Path) -> Table:
    table = Table("ipfs-car")
    tree = work / "tree"
    archive = work / "tree.car"
    out = work / "out"
    repository = work / "kubo"
    for row in [f"{options.mib} MiB", f"{options.archive_files} files"]:
        if row.endswith("MiB"):
            write_large_file(tree, options.mib)
        else:
            write_small_files(tree, options.archive_files, 4096)
        with mounted(options, work, tree) as mount:
            root = run(options.cairn, "cid", mount).split()[0]
            run(options.cairn, "export", mount, "-o", archive, "--plain")

        steps: dict[str, list[Command]] = {
            "cairn": [[options.cairn, "car", "extract", archive, "--to", out]],
            "ipfs-car": [["ipfs-car", "unpack", archive, "-o", out]],
            "kubo": [["ipfs", "--offline", "dag", "import", archive], ["ipfs", "--offline", "get", "-o", out, root]],
        }
        for system in in_turns(list(steps), options.rounds):
            run("ipfs", "init", "--empty-repo", "--profile=test", IPFS_PATH=str(repository))
            table.add(row, system, cold(*steps[system], ["sync"], IPFS_PATH=str(repository)))
            run("diff", "-r", tree, out)
            shutil.rmtree(out)
            shutil.rmtree(repository)
        shutil.rmtree(tree)
    return table


def inventory(options: argparse.Namespace, work: Path) -> Table:
    table = Table("find")
    tree = work / "tree"
    write_small_files(tree, options.inventory_files, 16)
    with mounted(options, work, tree) as mount:
        daemon = int((mount.with_name("volume") / "lock").read_text().split()[0])
        for system in in_turns(["cairn", "find"], options.rounds):
            if system == "cairn":
                sample = cold([options.cairn, "inventory", mount, "-o", work / "files.parquet"], daemons=(daemon,))
            else:
                sample = cold(["find", tree, "-fprintf", work / "files.txt", FIND_FORMAT])
            table.add(f"{options.inventory_files} files", system, sample)
    shutil.rmtree(tree)
    return table


def growth(options: argparse.Namespace, work: Path) -> Table:
    pages = [page.read_text() for page in (SOURCE / "src/docs").rglob("*.md")]
    queries = sorted({sql for page in pages for sql in re.findall(r'cairn query "([^"]+)"', page)})
    counts = [max(options.growth_files // 10, 1), options.growth_files]
    table = Table(f"{counts[0]} files")
    tree = work / "tree"
    for count in counts:
        write_small_files(tree, count, 16)
        with mounted(options, work, tree) as mount:
            rescue: Command = [sys.executable, SOURCE / "examples/read_backend.py", mount.with_name("backend")]
            for _ in range(options.rounds):
                for sql in queries:
                    table.add(f"`{sql}`", f"{count} files", cold([options.cairn, "query", sql, mount]))
                table.add("read_backend.py", f"{count} files", cold([*rescue, "--into", work / "out"]))
                run("diff", "-r", tree, work / "out")
                shutil.rmtree(work / "out")
        shutil.rmtree(tree)
    return table


ROWS = {"extract": extract, "inventory": inventory, "growth": growth}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--mib", type=positive, default=1024, help="of the large file of extract")
    parser.add_argument("--archive-files", type=positive, default=10_000, help="of extract")
    parser.add_argument("--inventory-files", type=positive, default=1_000_000)
    parser.add_argument("--growth-files", type=positive, default=100_000, help="growth needs pyarrow")


def programs(options: argparse.Namespace) -> set[str]:
    return {"ipfs", "ipfs-car"} if "extract" in options.rows else set()


def main(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory(prefix="cairn-bench.", dir=options.dir) as work:
        for row in options.rows:
            json_file = options.json and options.json.with_stem(f"{options.json.stem}-{row}")
            ROWS[row](options, Path(work)).report(json_file)
