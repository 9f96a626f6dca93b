"""Runs each command that uses a bucket while its requests fail, and expects the result of a clean run.

A proxy fails the first attempt of every distinct request. So one run covers each request of a command, and
also the requests with which it handles a failure."""

import functools
import itertools
import random
import subprocess
import sys
from pathlib import Path

from sweep_site import lost_files, run_trials, write_files
from system import require

POLICY = "min=2,target=2,on_degraded=fail"
FAULTS = ["each-500", "each-reset", "each-lost-reply"]
RANDOM_RUNS = 20


class RequestSweep:
    def __init__(self, site):
        self.site = site
        self.numbers = itertools.count()
        command = [sys.executable, "-B", Path(__file__).parents[1] / "fakes/quirks.py", str(site.store.port), site.work]
        self.proxy = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.port = int(self.proxy.stdout.readline())

        generator = random.Random(1)
        self.files = {f"f{number}": generator.randbytes(20_000 if number else 2_500_000) for number in range(20)}

    def new_target(self):
        return f"s3://bucket/p{next(self.numbers)}?endpoint=http://127.0.0.1:{self.port}&region=us-east-1"

    def new_backend(self, name):
        return f"{self.new_target()}&id={name}&domain={name}{self.site.store.settings}"

    def require_files(self, folder, after):
        lost = lost_files(folder, self.files)
        require(not lost, f"after {after}, these files are lost: {lost}")

    def recover(self, url):
        volume = self.site.vacant("recovered")
        self.site.cairn("recover", "--from", url, "--volume", volume, "--local-role", "cache", *self.site.unlock)
        return volume

    def write_and_move(self):
        """Covers mount, sync, GC, replace, recover, export and import."""
        site = self.site
        volume = site.create("volume", self.new_backend("old"), POLICY)
        successor = self.new_backend("new")
        with site.mounted(volume) as at:
            write_files(at / "files", self.files | {"deleted": bytes(range(256)) * 1000})
            site.cairn("sync", at)
            (at / "files/deleted").unlink()
            site.cairn("gc", "--run", "--no-grace", "--volume", volume)
            site.cairn("backend", "replace", "old", successor, "--wait", "--volume", volume)

        archive = site.work / f"{next(self.numbers)}.car"
        with site.mounted(self.recover(successor), "--read-only") as at:
            site.cairn("export", at / "files", "-o", archive)
            self.require_files(at / "files", "a replacement")

        url = self.new_backend("imported")
        with site.mounted(site.create("volume", url, POLICY)) as at:
            site.cairn("import", archive, at / "files")
            site.cairn("sync", at)
        with site.mounted(self.recover(url), "--read-only") as at:
            self.require_files(at / "files", "an import")

    def adopt_and_back_up(self):
        """Covers adopt, and backup create, prune and restore."""
        site = self.site
        url = self.new_backend("adopted")
        folder = site.work / f"folder{next(self.numbers)}"
        volume = site.create(f"{folder.name}.volume", url, POLICY)
        write_files(folder, self.files | {"deleted": random.Random(2).randbytes(3 << 20)})
        site.cairn("adopt", folder, "--volume", volume, "--yes", "--no-snapshots")

        target = self.new_target()
        keys = ["--encrypt-to", site.recipient] if site.is_encrypted else []
        site.cairn("backup", "create", folder, "--to", target, *keys)
        (folder / "deleted").unlink()
        site.cairn("backup", "create", folder, "--to", target, *keys)
        site.cairn("umount", folder)

        restored = site.vacant("restored")
        site.cairn("backup", "prune", "--from", target, "--keep-last", "1", *site.unlock)
        site.cairn("backup", "restore", "--from", target, "--to", restored, *site.unlock)
        self.require_files(restored, "a prune")
        with site.mounted(self.recover(url), "--read-only") as at:
            self.require_files(at, "an adoption")

    def run_with(self, quirk, commands):
        (self.site.work / "quirks").write_text(quirk)
        log = self.site.work / "requests"
        log.write_text("")
        commands()
        require(" imitated " in log.read_text(), "no request has failed")

    def trials(self):
        for quirk in FAULTS + ["flaky"] * RANDOM_RUNS:
            for commands in (self.write_and_move, self.adopt_and_back_up):
                yield f"{commands.__name__} {quirk}", functools.partial(self.run_with, quirk, commands)


def sweep(site, options):
    run_trials(RequestSweep(site).trials(), options)
