"""Times the commands that read a volume's history.

`versions` and `find` search many backups, beside `restic find` on the same history. `diff`, the
restore of one file and a second backup are compared between a small and a large volume with the same
change. The page cache is warm.
"""

import argparse
import json
import os
import random
import tempfile
from pathlib import Path

from .backup import cost, daemon_of
from .harness import Table, positive, run

FILES_PER_FOLDER = 100
CHANGED_FILES = 100
ROWS = ["search", "sizes", "second-backup"]


def relative_path(number: int) -> Path:
    folder = number // FILES_PER_FOLDER
    return Path(str(folder // FILES_PER_FOLDER), str(folder), f"file-{number}.txt")


def write_files(top: Path, numbers: list[int], text: str) -> None:
    for number in numbers:
        path = top / relative_path(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"file {number}, {text}\n".ljust(100))


def mount_new_volume(cairn: str, work: Path) -> Path:
    mount = work / "mount"
    mount.mkdir()
    backend = f"file://{work}/backend?domain=other"
    run(cairn, "init", work / "volume", "--backend", backend, "--policy", "min=2,target=2,wait_on=fsync")
    run(cairn, "mount", mount, "--volume", work / "volume")
    return mount


def measure_search(options: argparse.Namespace, work: Path) -> None:
    """Makes backups that each change 1 % of the files, and searches them with both tools."""
    cairn, plain = options.cairn, work / "plain"
    os.environ["RESTIC_PASSWORD"] = os.environ["CAIRN_BACKUP_PASSPHRASE"] = "a passphrase for the benchmark"
    restic: list[str | Path] = ["restic", "-q", "--cache-dir", work / "cache", "-r", work / "restic"]
    run(*restic, "init", "--repository-version", "2")
    mount = mount_new_volume(cairn, work)
    try:
        chooser, changed = random.Random(1), list(range(options.files))
        for backup in range(options.backups):
            for top in (plain, mount):
                write_files(top, changed, f"backup {backup}")
            run(cairn, "backup", "create", mount, "--to", work / "backups")
            run(*restic, "backup", plain)
            changed = chooser.sample(range(options.files), options.files // 100)

        table, daemons = Table("restic"), [daemon_of(work / "volume")]
        for _ in range(options.rounds):
            path = relative_path(chooser.randrange(options.files))
            theirs = cost([], [*restic, "find", path.name])
            for verb, arguments in (("versions", [mount / path]), ("find", [Path(path.name), mount])):
                table.add(verb, "cairn", cost(daemons, [cairn, verb, *arguments]))
                table.add(verb, "restic", theirs)
        print(f"{options.backups} backups of {options.files} files")
        table.report(options.json)
    finally:
        run(cairn, "umount", mount)


def measure_one_size(options: argparse.Namespace, work: Path, files: int, table: Table) -> None:
    """Saves a state in each way, changes the same number of files, and goes back to each state."""
    cairn, system = options.cairn, f"{files} files"
    mount = mount_new_volume(cairn, work)
    try:
        write_files(mount, list(range(files)), "saved")
        run(cairn, "sync", mount)
        run(cairn, "schedule", "add", "point", "snapshot", "--every", "30d", mount)
        states = {
            "restore point": json.loads(run(cairn, "--json", "schedule", "run", "point", mount))["detail"],
            "backup": json.loads(run(cairn, "--json", "backup", "create", mount, "--to", work / "backups"))["id"],
            "snapshot": "saved",
        }
        run(cairn, "snapshot", "create", "saved", mount)
        changed = random.Random(1).sample(range(files), CHANGED_FILES)
        write_files(mount, changed, "changed")
        run(cairn, "sync", mount)

        daemons = [daemon_of(work / "volume")]
        for _ in range(options.rounds):
            for source, name in states.items():
                table.add(f"diff with a {source}", system, cost(daemons, [cairn, "diff", name, "now", mount]))
                path = mount / relative_path(changed.pop())
                table.add(f"restore from a {source}", system, cost(daemons, [cairn, "restore", path, "--at", name]))

        # Without restore points, only the trash has a deleted file.
        run(cairn, "config", "set", "restore_points.interval_s=0", "--volume", work / "volume")
        for round_number in range(options.rounds):
            path = mount / f"brief-{round_number}"
            path.write_text(path.name.ljust(100))
            run(cairn, "checkpoint", "--now", mount)
            path.unlink()
            table.add("restore from the trash", system, cost(daemons, [cairn, "restore", path]))
    finally:
        run(cairn, "umount", mount)


def measure_second_backups(options: argparse.Namespace, work: Path, files: int, table: Table) -> None:
    """Backs up again after changing the same number of files, chosen at random."""
    cairn = options.cairn
    mount = mount_new_volume(cairn, work)
    try:
        write_files(mount, list(range(files)), "saved")
        run(cairn, "sync", mount)
        run(cairn, "backup", "create", mount, "--to", work / "backups")
        chooser, daemons = random.Random(1), [daemon_of(work / "volume")]
        for round_number in range(options.rounds):
            write_files(mount, chooser.sample(range(files), CHANGED_FILES), f"round {round_number}")
            run(cairn, "sync", mount)
            sample = cost(daemons, [cairn, "backup", "create", mount])
            # The table compares the first figure.
            table.add("second backup", f"{files} files", {"CPU s": sample["CPU s"]} | sample)
    finally:
        run(cairn, "umount", mount)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--files", type=positive, default=100_000, help="at least 1000")
    parser.add_argument("--backups", type=positive, default=100)


def programs(options: argparse.Namespace) -> set[str]:
    return {"restic"} if "search" in options.rows else set()


def main(options: argparse.Namespace) -> None:
    table = Table(f"{options.files // 10} files")
    for row, measure_size in (("sizes", measure_one_size), ("second-backup", measure_second_backups)):
        for files in (options.files // 10, options.files) if row in options.rows else ():
            with tempfile.TemporaryDirectory(prefix="cairn-bench.", dir=options.dir) as work:
                measure_size(options, Path(work).resolve(), files, table)
    if table.rows:
        table.report(options.json)
    if "search" in options.rows:
        with tempfile.TemporaryDirectory(prefix="cairn-bench.", dir=options.dir) as work:
            measure_search(options, Path(work).resolve())
