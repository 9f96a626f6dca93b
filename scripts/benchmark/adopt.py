"""Times `cairn adopt` and `cairn leave` on a folder of photos, beside `cp -a` and `sync`. Adoption ends with the
photos in the volume and on the backend, so cp copies them to both disks. Every step starts with cold caches,
which needs root."""

import argparse
import os
import shutil
import tempfile
from pathlib import Path

from .harness import (
    MIB,
    Table,
    directory,
    in_turns,
    measure,
    positive,
    run,
    touch_free_memory,
)

PHOTO_MIB = 4
ALBUM_PHOTOS = 100


def write_photos(folder: Path, mebibytes: int) -> None:
    for number in range(mebibytes // PHOTO_MIB):
        album = folder / str(number // ALBUM_PHOTOS)
        album.mkdir(parents=True, exist_ok=True)
        (album / f"{number}.jpg").write_bytes(os.urandom(PHOTO_MIB * MIB + number * 7919 % MIB - MIB // 2))


def measure_round(options: argparse.Namespace, system: str, photos: Path, backend: Path, table: Table) -> None:
    scratch = photos.with_name("scratch")
    scratch.mkdir()
    folder = scratch / "photos"

    def take(row: str, *commands: list[str | Path]) -> None:
        os.sync()
        Path("/proc/sys/vm/drop_caches").write_text("3")
        touch_free_memory(3 * options.mib)
        steps: list[list[str | Path]] = [*commands, ["sync"]]
        table.add(row, system, measure(lambda: [run(*step, XDG_STATE_HOME=str(scratch)) for step in steps]))

    if system == "cp":
        take("adopt", ["cp", "-a", photos, folder], ["cp", "-a", photos, backend])
        shutil.rmtree(folder)
        take("leave", ["cp", "-a", photos, folder])
    else:
        run("cp", "-a", photos, folder)
        url = f"{backend.as_uri()}?domain=backend"
        take("adopt", [options.cairn, "adopt", folder, "--backend", url, "--volume", scratch / "volume", "--yes"])
        take("leave", [options.cairn, "leave", folder, "--yes"])
        run("diff", "-r", photos, folder)
    shutil.rmtree(scratch)
    shutil.rmtree(backend)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--mib", type=positive, default=4096, help="size of the folder")
    parser.add_argument("--backend-dir", type=directory, help="on the backend's disk (default: --dir)")


def programs(_options: argparse.Namespace) -> set[str]:
    return set()


def main(options: argparse.Namespace) -> None:
    table = Table("cp")
    with (
        tempfile.TemporaryDirectory(prefix="cairn-bench.", dir=options.dir) as work,
        tempfile.TemporaryDirectory(prefix="cairn-bench.", dir=options.backend_dir or options.dir) as other,
    ):
        write_photos(Path(work, "photos"), max(options.mib, PHOTO_MIB))
        for system in in_turns(["cairn", "cp"], options.rounds):
            measure_round(options, system, Path(work, "photos"), Path(other, "backend"), table)
    table.report(options.json)
