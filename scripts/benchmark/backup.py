"""Times `cairn backup` beside restic on the same data and disk, both compressed and encrypted.

restic reads a plain directory, and Cairn a mounted volume with the same files. The page cache is
warm. A restore includes syncing the destination.

Restore points have no peer, and are measured on a second volume of small files.
"""

import argparse
import json
import os
import random
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .harness import MIB, Sample, Table, directory, measure, peak_mib, positive, run
from .s3 import set_credentials


def daemon_of(volume: Path) -> int:
    return int((volume / "lock").read_text().split()[0])


def cost(daemons: list[int], *commands: list[str | Path]) -> Sample:
    return measure(lambda: [run(*command) for command in commands], lambda: daemons)


def seconds(command: list[str | Path]) -> float:
    return cost([], command)["s"]


def files_under(top: Path) -> list[Path]:
    return sorted(path for path in top.rglob("*") if path.is_file() and not path.is_symlink())


def size_of(top: Path) -> int:
    return sum(path.stat().st_size for path in files_under(top))


def copy_sources(source: Path, count: int, top: Path) -> None:
    for path in files_under(source)[:count]:
        copy = top / path.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)


def write_random(mebibytes: int, top: Path) -> None:
    top.mkdir(parents=True)
    with (top / "large").open("wb") as out:
        for _ in range(mebibytes):
            out.write(os.urandom(MIB))


def change_one_percent(plain: Path, mounted: Path, seed: int) -> int:
    """Appends a line to 1 % of the files in both trees. Returns their total size."""
    files = files_under(plain)
    chosen = random.Random(seed).sample(files, len(files) // 100)
    for path in chosen:
        for copy in (path, mounted / path.relative_to(plain)):
            with copy.open("ab") as out:
                out.write(f"// changed in round {seed}\n".encode())
    return sum(path.stat().st_size for path in chosen)


def measure_round(cairn: str, work: Path, name: str, seed: int, table: Table) -> None:
    plain, mounted, scratch = work / "plain" / name, work / "mount" / name, work / "scratch"
    scratch.mkdir()
    key, out = work / "key", scratch / "out"
    public = run("age-keygen", "-y", key).strip()
    ours, theirs = scratch / "cairn", scratch / "restic"
    restic: list[str | Path] = ["restic", "-q", "--cache-dir", scratch / "cache", "-r", theirs]
    run(*restic, "init", "--repository-version", "2")
    backup: list[str | Path] = [cairn, "--json", "backup"]
    tools: list[tuple[str, Path, list[str | Path], list[str | Path]]] = [
        (
            "cairn",
            ours,
            [*backup, "create", mounted, "--to", ours, "--encrypt-to", public],
            [*backup, "restore", "--from", ours, "--identity", key, "--to", out],
        ),
        ("restic", theirs, [*restic, "backup", plain], [*restic, "restore", "latest", "-t", out]),
    ]
    if seed % 2:
        tools.reverse()
    daemons = {"cairn": [daemon_of(work / "backups")], "restic": []}
    for tool, target, create, restore in tools:
        table.add(f"{name}: first backup", tool, cost(daemons[tool], create) | {"MiB stored": size_of(target) / MIB})
        table.add(f"{name}: restore", tool, cost([], restore, ["sync", "-f", out]))
        run("diff", "-r", plain, out if tool == "cairn" else out / plain.relative_to("/"))
        shutil.rmtree(out)
    changed = change_one_percent(plain, mounted, seed)
    for tool, target, create, _ in tools if changed else []:
        before = size_of(target)
        sample = cost(daemons[tool], create)
        sample |= {"MiB changed": changed / MIB, "MiB stored": (size_of(target) - before) / MIB}
        table.add(f"{name}: backup after 1 % changed", tool, sample)
    shutil.rmtree(scratch)


@contextmanager
def mounted_volume(cairn: str, volume: Path, mount: Path) -> Iterator[None]:
    mount.mkdir()
    run(cairn, "init", volume, "--policy", "min=1,target=1,max=1,level=LOCAL_DURABILITY")
    # An automatic point would take the number of one that is measured.
    run(cairn, "config", "set", "restore_points.interval_s=0", "--volume", volume)
    run(cairn, "mount", mount, "--volume", volume)
    try:
        yield
    finally:
        run(cairn, "umount", mount)


def base_checkpoint_mib(cairn: str, volume: Path) -> float:
    """Returns the size of all metadata in Parquet, apart from the event log."""
    run(cairn, "checkpoint", "--base", "--volume", volume)
    newest = max((volume / "checkpoints").glob("base-*"))
    return (size_of(newest) - (newest / "events.parquet").stat().st_size) / MIB


def measure_points(cairn: str, work: Path, files: int, points: int) -> None:
    """Takes scheduled snapshots, and rewrites 0.1 % of the files before each but the first."""
    volume, mount = work / "points", work / "points-mount"
    paths = [mount / str(number // 1000) / str(number) for number in range(files)]
    with mounted_volume(cairn, volume, mount):
        for path in paths[::1000]:
            path.parent.mkdir()
        for path in paths:
            path.write_text(path.name)
        later = time.strftime("%H:%M", time.localtime(time.time() + 12 * 3600))
        run(cairn, "schedule", "add", "bench", "snapshot", "--every", "1d", "--at", later, mount)
        run(cairn, "sync", mount)
        take: list[str | Path] = [cairn, "schedule", "run", "bench", mount]
        times = [seconds(take)]
        first, chooser = base_checkpoint_mib(cairn, volume), random.Random(1)
        for point in range(1, points):
            for path in chooser.sample(paths, files // 1000):
                path.write_text(f"{path.name} {point}")
            times.append(seconds(take))
        last = base_checkpoint_mib(cairn, volume)
        made = len(json.loads(run(cairn, "--json", "snapshot", "ls", mount))["snapshots"])
        diff = seconds([cairn, "diff", "bench-1", "now", mount])
        restore = seconds([cairn, "restore", mount, "--at", "bench-1", "--delete"])
        peak = peak_mib(daemon_of(volume))
    print(
        f"{made} points of {files} files: median {statistics.median(times):.3f} s, slowest "
        f"{max(times):.3f} s; metadata {first:.1f} MiB with one and {last:.1f} MiB with all "
        f"({last / first:.2f} times); diff with the first {diff:.1f} s, restore {restore:.1f} s; "
        f"peak memory {peak:.0f} MiB"
    )


def measure_backups(options: argparse.Namespace, work: Path) -> None:
    table = Table("restic")
    copy_sources(options.source, options.files, work / "plain/sources")
    write_random(options.mib, work / "plain/random")
    run("age-keygen", "-o", work / "key")
    with mounted_volume(options.cairn, work / "backups", work / "mount"):
        run("cp", "-aT", work / "plain", work / "mount")
        run(options.cairn, "checkpoint", "--now", work / "mount")
        for seed in range(options.rounds):
            for name in ("sources", "random"):
                measure_round(options.cairn, work, name, seed, table)
    sources = work / "plain/sources"
    print(f"sources: {len(files_under(sources))} files, {size_of(sources) / MIB:.0f} MiB")
    table.report(options.json)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--source", type=directory, default=Path.home() / ".cargo/registry/src")
    parser.add_argument("--files", type=positive, default=50_000, help="files taken from --source")
    parser.add_argument("--mib", type=positive, default=4096, help="size of the random file")
    parser.add_argument("--rows", nargs="+", choices=["backups", "points"], default=["backups", "points"])
    parser.add_argument("--points", type=positive, default=100, help="restore points")
    parser.add_argument("--point-files", type=positive, default=200_000, help="at least 1000")


def programs(options: argparse.Namespace) -> set[str]:
    return {"restic", "age-keygen"} if "backups" in options.rows else set()


def main(options: argparse.Namespace) -> None:
    if options.point_files < 1000:
        sys.exit("--point-files must be at least 1000")
    set_credentials()
    with tempfile.TemporaryDirectory(prefix="cairn-bench.", dir=options.dir) as temporary:
        work = Path(temporary).resolve()
        if "backups" in options.rows:
            measure_backups(options, work)
        if "points" in options.rows:
            measure_points(options.cairn, work, options.point_files, options.points)
