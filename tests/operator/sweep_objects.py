"""Damages each object of a backend in each way, and recovers from that backend alone."""

import contextlib
import functools
import random
import shutil
from pathlib import Path

from sweep_site import lost_files, run_trials, write_files
from system import require, run

FILES = 1000
# A scrub must return every file, however many there are. These leave the same kinds of objects.
SCRUBBED_FILES = 100
FILE_BYTES = 20_000
# A photo has a pack of its own. The last leaf of the first is small, and that of the second is large.
LEAF_BYTES = 1 << 20
PHOTO_BYTES = [LEAF_BYTES + 5000, LEAF_BYTES + 300_000]
SECTOR_BYTES = 4096
# The most files that one flipped bit or bad sector may cost.
MAX_LOST = 20


class ObjectSweep:
    def __init__(self, site, file_count):
        self.site = site
        self.url = site.store.url()
        self.is_bucket = site.store.kind == "s3"
        self.bucket = f":s3,provider=Minio,env_auth,endpoint='http://127.0.0.1:{site.store.port}':bucket/cairn"
        # The backend itself, or what is uploaded as the bucket.
        self.objects = site.work / "objects" if self.is_bucket else site.store.data / "cairn"
        self.intact = site.work / "intact-objects"
        self.intact_volume = site.work / "intact-volume"

        self.library = site.work / "bad_sector.so"
        run("cc", "-shared", "-fPIC", "-O", "-o", self.library, Path(__file__).with_name("bad_sector.c"))

        generator = random.Random(1)
        self.files = {f"f{number:04}": generator.randbytes(FILE_BYTES) for number in range(file_count)}
        photos = {f"photo{number}": generator.randbytes(size) for number, size in enumerate(PHOTO_BYTES)}
        self.write_history(photos)
        self.files |= photos

    def write_history(self, photos):
        """Leaves a base and deltas, a snapshot, and deleted blocks. The last files are only in the newest checkpoint."""
        site = self.site
        volume = site.create("volume", self.url, "min=2,target=2,wait_on=fsync")
        files = list(self.files.items())
        older = len(files) * 9 // 10
        with site.mounted(volume) as at:
            for name, data in photos.items():
                write_files(at, {name: data})
                site.cairn("sync", at)

        if not self.is_bucket:
            self.begin_subfolder()
        with site.mounted(volume) as at:
            write_files(at, {"deleted": bytes(range(256)), **dict(files[:older])})
            site.cairn("sync", at)
            (at / "deleted").unlink()
            site.cairn("gc", "--run", "--no-grace", "--volume", volume)
            site.cairn("snapshot", "create", "kept", "--volume", volume)
            site.cairn("checkpoint", "--base", at)
            write_files(at, dict(files[older:]))
            site.cairn("sync", at)

        volume.rename(self.intact_volume)
        if self.is_bucket:
            run("rclone", "copy", self.bucket, self.objects)
        shutil.copytree(self.objects, self.intact)

    def begin_subfolder(self):
        """Moves the newest pack into a subfolder. Later packs follow it, as they would after 1,000 packs."""
        newest = max(self.objects.glob("packs/[0-9]*"))
        folder = self.objects / "packs/f000001"
        folder.mkdir()
        newest.rename(folder / newest.name)

    def trials(self, check):
        for path in sorted(self.intact.rglob("*")):
            size = path.stat().st_size
            if path.is_dir() or size == 0:
                continue

            offsets = sorted({0, size // 2, size - 1})
            sectors = sorted({offset - offset % SECTOR_BYTES for offset in offsets})
            harms = [("delete", 0), ("cut", size // 2), *(("flip", at) for at in offsets), *(("sector", at) for at in sectors)]
            name = path.relative_to(self.intact)
            for harm, offset in harms:
                yield f"{harm} {name} at {offset} of {size}", functools.partial(check, name, harm, offset)

    @contextlib.contextmanager
    def damaged(self, name, harm, offset):
        shutil.rmtree(self.objects)
        shutil.copytree(self.intact, self.objects)
        path = self.objects / name
        data = bytearray(path.read_bytes())
        self.site.variables = {}

        if harm == "flip":
            data[offset] ^= 1
        elif harm == "cut":
            del data[offset:]
        elif harm == "sector" and self.is_bucket:
            # A bucket has no way to report a bad sector, so this one reads as zeros.
            data[offset:offset + SECTOR_BYTES] = bytes(min(SECTOR_BYTES, len(data) - offset))
        elif harm == "sector":
            sector = f"{path.stat().st_dev} {path.stat().st_ino} {offset}"
            self.site.variables = {"LD_PRELOAD": str(self.library), "BAD_SECTOR": sector}
        path.write_bytes(data)

        with path.open("rb"):
            if harm == "delete":
                path.unlink()
            if self.is_bucket:
                run("rclone", "sync", "--checksum", "--fast-list", self.objects, self.bucket)
            yield

    def recover(self):
        """Returns the lost files, which the recovery must have reported."""
        volume = self.site.vacant("recovered")
        done = self.site.try_cairn("recover", "--full", "--from", self.url, "--volume", volume, *self.site.unlock)
        output = f"recover exits with {done.returncode}: {done.stderr[-1500:]}"
        require((volume / "volume.json").exists(), output)
        with self.site.mounted(volume, "--read-only") as at:
            lost = lost_files(at, self.files)

        report = done.stderr
        if "lost-files.txt" in report:
            report += (volume / "lost-files.txt").read_text()
        named = [name for name in lost if name in report]
        require(named == lost, f"{len(lost)} files are lost, and {len(named)} named; {output}")
        require((done.returncode != 0) == bool(lost), f"{len(lost)} files are lost; {output}")
        return lost

    def lose_machine(self, name, harm, offset):
        with self.damaged(name, harm, offset):
            lost = self.recover()

        stored = (self.intact / name).read_bytes()
        require(len(lost) * FILE_BYTES <= len(stored), f"{len(lost)} files are lost, more than the object can hold")
        if not self.site.is_encrypted:
            require(all(self.files[one][:LEAF_BYTES] in stored for one in lost), "a lost file has no data in the object")
        if harm in ("flip", "sector"):
            require(len(lost) <= MAX_LOST, f"{len(lost)} files are lost")

    def scrub(self, name, harm, offset):
        volume = self.site.vacant("volume")
        run("cp", "-a", self.intact_volume, volume)
        with self.damaged(name, harm, offset):
            with self.site.mounted(volume) as at:
                self.site.cairn("pin", "verify", at, "--wait")
            lost = self.recover()
        require(not lost, f"{len(lost)} files are lost after the scrub")


def sweep_recoveries(site, options):
    objects = ObjectSweep(site, FILES)
    run_trials(objects.trials(objects.lose_machine), options)


def sweep_scrubs(site, options):
    objects = ObjectSweep(site, SCRUBBED_FILES)
    run_trials(objects.trials(objects.scrub), options)
