"""The volumes and the store on which a sweep runs its trials."""

import contextlib
import errno
import os
import random
import re
import shutil
import signal
import time

from stores import Store
from system import Violation, attempt, require, run

PROGRESS_SECONDS = 120


def write_files(folder, files):
    folder.mkdir(exist_ok=True)
    for name, data in files.items():
        (folder / name).write_bytes(data)


def lost_files(folder, files):
    """Returns the names of the `files` that `folder` lacks or cannot read. A wrong byte is a violation."""
    lost = []
    for name, data in files.items():
        try:
            require((folder / name).read_bytes() == data, f"{name} has wrong bytes")
        except OSError as error:
            require(error.errno in (errno.ENOENT, errno.EIO), f"{name}: {error}")
            lost.append(name)
    return lost


def run_trials(trials, options):
    """Runs the selected ones of the pairs of a name and a function, and reports each that fails."""
    trials = [(name, trial) for name, trial in trials if re.search(options.only, name)]
    require(trials, "no trial is selected")
    random.Random(f"{options.seed} {options.parts[0]}").shuffle(trials)
    chosen = trials[:options.sample or None]

    part = options.parts[0]
    start = time.monotonic()
    next_report = start + PROGRESS_SECONDS
    failures = 0
    for number, (name, trial) in enumerate(chosen, 1):
        try:
            trial()
        except Violation as violation:
            print(f"{part}: FAILED {name}: {violation}", flush=True)
            failures += 1
        if time.monotonic() > next_report:
            print(f"{part}: at trial {number} of {len(chosen)}", flush=True)
            next_report = time.monotonic() + PROGRESS_SECONDS

    seconds = time.monotonic() - start
    print(f"{part}: ran {len(chosen)} of {len(trials)} trials in {seconds:.0f} s, of which {failures} failed", flush=True)
    require(failures == 0, "some trials failed")


class Site:
    def __init__(self, binary, work, kind, is_encrypted):
        self.binary = binary
        self.work = work
        self.is_encrypted = is_encrypted
        self.store = Store(0, kind, "&encrypt=1" * is_encrypted, str(work / "disks"))
        self.store.create()
        # Variables for every run of the binary.
        self.variables = {}

        # An identity opens faster than a passphrase.
        self.unlock = ["--identity", work / "identity"] * is_encrypted
        if is_encrypted:
            run("age-keygen", "-o", work / "identity")
            self.recipient = run("age-keygen", "-y", work / "identity").strip()
            self.cairn("init", "--volume", work / "keys")
            self.cairn("key", "add", "--recipient", self.recipient, "--volume", work / "keys")

    def cairn(self, *words):
        return run(self.binary, *words, env=os.environ | self.variables)

    def try_cairn(self, *words):
        return attempt(self.binary, *words, env=os.environ | self.variables)

    def vacant(self, name):
        """Returns a path at which nothing exists."""
        shutil.rmtree(self.work / name, ignore_errors=True)
        return self.work / name

    def create(self, name, url, policy):
        volume = self.vacant(name)
        if self.is_encrypted:
            shutil.copytree(self.work / "keys/keys", volume / "keys")
        self.cairn("init", "--volume", volume, "--backend", url, "--policy", policy)
        return volume

    @contextlib.contextmanager
    def mounted(self, volume, *options):
        at = volume.with_suffix(".mount")
        self.cairn("mount", at, "--mkdir", "--volume", volume, *options)
        try:
            yield at
            self.cairn("umount", at)
        except Violation:
            with contextlib.suppress(OSError, IndexError):
                os.kill(int((volume / "lock").read_text().split()[0]), signal.SIGKILL)
            attempt("umount", "-l", at)
            raise
