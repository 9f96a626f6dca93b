"""Times `find` and `tar c` over a mounted backup, beside `restic mount`.

Each sample is a new mount on a machine that has never seen the target, so neither tool has a local
cache. The time of mounting is a row of its own. Both targets are compressed, and encrypted with a
passphrase. The page cache is warm.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from .backup import copy_sources, mounted_volume
from .harness import (
    Sample,
    Table,
    directory,
    in_turns,
    measure,
    positive,
    run,
    wait_for,
)
from .s3 import Link, minio, set_credentials

ROUND_TRIP = 0.03
# tar does not read the files if it writes to /dev/null itself.
WORK = {"find": 'find "$0" -printf "%p %s\\n" | wc -l', "tar c": 'tar c -C "$0" . | wc -c'}


@dataclass
class Mounter:
    """The command that mounts a target, and where the files then are."""

    command: list[str | Path]
    top: Path


@contextmanager
def mounted(mounter: Mounter, row: str, tool: str, table: Table) -> Iterator[int]:
    """Yields the process ID of the mount, once it shows the files."""
    with subprocess.Popen(mounter.command, stdout=subprocess.DEVNULL) as process:
        try:
            table.add(row, tool, measure(lambda: wait_for(mounter.top.exists, 120, 0.005)))
            yield process.pid
        finally:
            process.send_signal(signal.SIGINT)


def read_all(script: str, top: Path, expected: str, pid: int, link: Link | None) -> Sample:
    """Times `script`, which must print the same as for the original files."""

    def read() -> None:
        if run("sh", "-c", script, f"{top}/") != expected:
            sys.exit(f"{top} differs from the original files")

    return measure(read, lambda: [pid], link.take if link else None)


def measure_site(options: argparse.Namespace, work: Path, site: str, table: Table) -> None:
    at, plain, cache = work / "view", work / "plain", work / "cache"
    with ExitStack() as stack:
        link = Link(stack.enter_context(minio(work)), ROUND_TRIP) if site == "s3" else None
        ours = f"s3://bench/cairn?endpoint={link.url}" if link else str(work / "cairn")
        theirs = f"s3:{link.url}/bench/restic" if link else str(work / "restic")
        restic: list[str | Path] = ["restic", "-q", "--cache-dir", cache, "-r", theirs]
        run(*restic, "init", "--repository-version", "2")
        run(*restic, "backup", plain)
        run(options.cairn, "backup", "create", work / "mount", "--to", ours)

        mounters = {
            "cairn": Mounter([options.cairn, "backup", "mount", "--foreground", "--from", ours, at], at / "latest"),
            "restic": Mounter([*restic, "mount", at], at / "snapshots/latest" / plain.relative_to("/")),
        }
        for name, script in WORK.items():
            expected = run("sh", "-c", script, f"{plain}/")
            for tool in in_turns(list(mounters), options.rounds):
                shutil.rmtree(cache, ignore_errors=True)
                with mounted(mounters[tool], f"{site}: mount", tool, table) as pid:
                    table.add(f"{site}: {name}", tool, read_all(script, mounters[tool].top, expected, pid, link))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--source", type=directory, default=Path.home() / ".cargo/registry/src")
    parser.add_argument("--files", type=positive, default=10_000, help="files taken from --source")
    parser.add_argument("--sites", nargs="+", choices=["directory", "s3"], default=["directory", "s3"])


def programs(options: argparse.Namespace) -> set[str]:
    return {"restic", "minio"} if "s3" in options.sites else {"restic"}


def main(options: argparse.Namespace) -> None:
    set_credentials()
    os.environ["CAIRN_BACKUP_PASSPHRASE"] = os.environ["RESTIC_PASSWORD"]
    table = Table("restic")
    with tempfile.TemporaryDirectory(prefix="cairn-bench.", dir=options.dir) as temporary:
        work = Path(temporary).resolve()
        copy_sources(options.source, options.files, work / "plain")
        (work / "view").mkdir()
        with mounted_volume(options.cairn, work / "volume", work / "mount"):
            run("cp", "-aT", work / "plain", work / "mount")
            for site in options.sites:
                measure_site(options, work, site, table)
    table.report(options.json)
