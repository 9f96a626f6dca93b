#!/usr/bin/env python3
"""Keeps a synthetic library of photos at each simulated provider for a year, and then recovers it. Needs root.

The library begins on the provider, as one pack of 10.5 MiB for each photo. The volume is a cache, so the scrub
and the recovery depend on the provider alone. The clocks jump from one change to the next. Costs are checked
only for a library of at least a terabyte."""

import argparse
import concurrent.futures
import json
import os
import random
import re
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from pathlib import Path

import clocks
from provider_account import GB, MONTH_DAYS
from provider_http import Bucket, WebDav
from provider_profiles import PROFILES
from provider_sftp import Sftp
from stores import environment
from sweep_site import lost_files, write_files
from system import PATIENCE, isolated, require, run, run_in_namespace, wait_until

# isort: split
# `provider_account` makes this package visible.
from benchmark.counting_store import FILE_BYTES, SyntheticFile

SERVERS = {"s3": Bucket, "rclone": Bucket, "webdav": WebDav, "sftp": Sftp}
DAY_SECONDS = 86_400
TERABYTE = 1000 * GB
CACHE = ["--local-role=cache", "--cache-size=1GiB"]
# The jumps skip the probes of an idle mount. `scripts/bench traffic` measures them in its row `idle`.
IDLE_REQUESTS_PER_DAY = 1900
# The others are listings.
IDLE_READ_SHARE = 0.6
# What a month may download besides the scrub's budget, for each day with a change: checkpoints and rewritten packs.
OTHER_BYTES_PER_CHANGE = 16 << 20
BYTES_PER_LISTED_ENTRY = 400
KEPT_NEW_PHOTOS = 3


class Library:
    """A volume with `count` synthetic photos, and its account at one provider."""

    def __init__(self, options, home, count):
        home.mkdir()
        self.options = options
        self.count = count
        self.patience = PATIENCE * (1 + count / 10_000)
        self.home, self.volume, self.mount = home, home / "volume", home / "mount"
        self.profile = PROFILES[options.profiles[0]]
        self.account = SERVERS[self.profile.protocol](self.profile, options.speedup)
        self.url = self.url_of("cairn")
        self.calendar = clocks.Calendar(home / "calendar")
        self.mounted_time = clocks.MountedTime(home)
        self.prefix = [*clocks.prefix(self.mounted_time, self.calendar), f"PATH={home}/bin:{os.environ['PATH']}"]
        self.daemon = None
        self.random = random.Random(1)
        # The files that are written through the mount.
        self.files = {}

    def url_of(self, name):
        profile = self.profile
        prices = (f"price_gb_month={profile.storage_price()}&price_gb_out={profile.dollars_per_gb_out}"
                  f"&price_request={profile.dollars_per_write:.6f}")
        # Where downloads are free, the default is to read everything, which no simulation has the time for.
        settings = f"&id={name}&scrub_budget={self.options.budget_mib}MiB&{prices}{profile.settings}"
        return (self.account.backend_url(name, self.home) + settings).replace("?&", "?")

    def try_cairn(self, *words):
        return subprocess.run([*self.prefix, self.options.cairn, *words, "--volume", self.volume], timeout=self.patience,
                              stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)

    def cairn(self, *words):
        done = self.try_cairn(*words)
        require(done.returncode == 0, f"`cairn {words[0]}` exited with {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout + done.stderr * ("--json" not in words)

    def start(self):
        """Mounts in the foreground. Once its first process has ended, libfaketime fails in that one's descendants."""
        self.mount.mkdir(exist_ok=True)
        with (self.home / "log").open("a") as log:
            words = [self.options.cairn, "mount", self.mount, "--foreground", "--volume", self.volume]
            self.daemon = subprocess.Popen([*self.prefix, *words], stdout=log, stderr=log)
        wait_until(self.mount.is_mount, (self.home / "log").read_text)

    def stop(self):
        run(self.options.cairn, "umount", self.mount)
        self.daemon.wait()

    def collect(self):
        """Runs a GC, once the daemon's own has ended."""
        done = self.try_cairn("gc", "--run")
        while "another GC pass is running" in done.stdout + done.stderr:
            time.sleep(0.5)
            done = self.try_cairn("gc", "--run")
        require(done.returncode == 0, f"`cairn gc` exited with {done.returncode}: {done.stdout}{done.stderr}")

    def status(self):
        return json.loads(self.cairn("--json", "status"))

    def settle(self):
        """Waits until the state is ok, and the scrub has stopped downloading."""
        self.cairn("sync")
        wait_until(lambda: self.status()["state"] == "ok", lambda: self.cairn("status"))
        downloaded = None
        while downloaded != (downloaded := self.account.counts["down"]):
            time.sleep(0.5)

    def adopt(self):
        self.cairn("init", "--backend", self.url, "--policy", "min=1,target=1,max=1,wait_on=fsync", *CACHE)
        with self.account.lock:
            catalog = "".join(self.account.add_packs("cairn", self.count))
        subprocess.run([self.options.synthesiser, self.volume, "cairn"], input=catalog, text=True, check=True)
        self.cairn("config", "set", "replication.scrub_bytes_per_second=10GiB",
                   f"replication.scrub_days={self.options.scrub_days}")
        self.start()
        self.settle()
        # This fetches the root of each file, which a volume that had written the files would have.
        self.collect()
        self.settle()

    def listed_entries(self):
        """Returns the entries that a mount lists, and those that a garbage collection does."""
        self.stop()
        self.account.take()
        self.start()
        self.change()
        self.settle()
        by_mount = self.account.take()["listed"]
        self.collect()
        return {"a mount": by_mount, "a GC": self.account.take()["listed"]}

    def write(self, files):
        write_files(self.mount / "new", files)
        self.files |= files

    def change(self):
        """Adds a photo, rewrites a note, and deletes an older one of those photos."""
        photo = f"photo-{self.account.day}-{len(self.files)}"
        self.write({photo: self.random.randbytes(1_500_000), "note": self.random.randbytes(2000)})
        photos = [name for name in self.files if name.startswith("photo-")]
        for name in photos[:-KEPT_NEW_PHOTOS]:
            (self.mount / "new" / name).unlink()
            del self.files[name]

    def live(self, days):
        month_before = time.gmtime(self.calendar.now()).tm_mon
        downloaded_before = self.account.counts["down"]
        self.account.pass_days(days)
        self.calendar.advance(days)
        self.mounted_time.advance(days * DAY_SECONDS)
        self.change()
        self.cairn("sync")
        self.collect()
        self.cairn("heal")
        if time.gmtime(self.calendar.now()).tm_mon != month_before and self.account.day >= self.options.scrub_days:
            self.await_downloads(downloaded_before + (self.options.budget_mib << 20) - 2 * FILE_BYTES)
        self.settle()

    def await_downloads(self, total):
        """Waits for a scrub, which rests between packs. It may take any time while it advances."""
        while (downloaded := self.account.counts["down"]) < total:
            wait_until(lambda: self.account.counts["down"] >= min(downloaded + FILE_BYTES, total),
                       lambda: f"the scrub stops {total - downloaded} bytes short of its budget\n{self.describe()}",
                       self.patience)

    def describe(self):
        return self.cairn("status") + (self.home / "log").read_text()[-3000:]

    def verification_ratio(self):
        """Returns the bytes that a verification downloads for each byte of files of many sizes."""
        sizes = [size for size in (100, 5000, 70_000, 400_000) for _ in range(20)] + [1_100_000, 5_000_000, 20_000_000]
        write_files(self.mount / "mixed", {str(number): self.random.randbytes(size) for number, size in enumerate(sizes)})
        self.settle()
        self.account.take()
        self.cairn("pin", "verify", self.mount / "mixed", "--wait")
        return self.account.take()["down"] / sum(sizes)

    def recover(self):
        self.stop()
        shutil.rmtree(self.volume)
        self.cairn("recover", "--from", self.url, *CACHE)
        self.start()
        require(not lost_files(self.mount / "new", self.files), "the recovery has lost files")
        for number in (0, self.count // 2, self.count - 1):
            photo = self.mount / str(number // 1000) / str(number)
            require(photo.read_bytes() == SyntheticFile(number).data(), f"{photo} has other bytes")

    def forecast(self):
        """Returns the monthly dollars that `backend add` expects for another such backend."""
        notes = self.cairn("backend", "add", self.url_of("second") + "&complete=0")
        return float(re.search(r"cost per month: ([\d.]+)", notes)[1])


def report(options, text):
    print(f"{options.profiles[0]}: {text}", flush=True)


def check_listings(options, library):
    tenth = Library(options, options.inside / "tenth", options.packs // 10)
    tenth.adopt()
    few = tenth.listed_entries()
    tenth.stop()

    for work, many in library.listed_entries().items():
        report(options, f"{work} lists {many} entries, and {few[work]} at a tenth of the packs")
        require(many <= 11 * few[work], "the listing grows faster than the packs")


def live_months(options, library):
    """Returns the counts of the last month."""
    account = library.account
    changes = MONTH_DAYS // options.days_per_change
    year = Counter()
    scrubbed = set()
    # The scrub may be in the middle of this pack when a month ends.
    unfinished = None
    account.take()
    account.read_packs.clear()
    for _ in range(options.months):
        for _ in range(changes):
            library.live(options.days_per_change)
        month = account.take()
        year.update(month)
        with account.lock:
            is_round_over = len(scrubbed | account.read_packs) == library.count
            repeated = scrubbed & account.read_packs - {unfinished}
            require(is_round_over or not repeated, f"the packs {repeated} are read again before the others")
            scrubbed = set() if is_round_over else scrubbed | account.read_packs
            unfinished = account.last_read_pack
            account.read_packs.clear()

    # The months of the budget are those of the calendar, so these can touch one more.
    budget = options.budget_mib << 20
    most = (options.months + 1) * budget + options.months * changes * OTHER_BYTES_PER_CHANGE
    most += year["listed"] * BYTES_PER_LISTED_ENTRY
    report(options, f"{options.months} months take {year['requests']} requests, download {year['down'] / GB:.2f} GB, "
                    f"and read {len(scrubbed)} photos")
    require(year["down"] <= most, "the downloads exceed the budget")
    require(len(scrubbed) * FILE_BYTES <= (options.months + 1) * budget, "packs are touched that the budget did not select")
    require(year["absent"] == 0, f"{year['absent']} objects were deleted that did not exist")
    return month


def check_costs(options, library, month):
    account, profile = library.account, library.profile
    idle_requests = IDLE_REQUESTS_PER_DAY * MONTH_DAYS
    month.update(requests=idle_requests, reads=idle_requests * IDLE_READ_SHARE)
    bill = account.bill(month)
    stored = account.stored_bytes()
    storage = stored / GB * profile.storage_price() + library.count * profile.dollars_per_object_month
    scrub = (options.budget_mib << 20) / GB * profile.dollars_per_gb_out
    forecast = library.forecast()
    report(options, f"the last month costs ${bill:.2f}; the storage price is ${storage:.2f}, the scrub's budget "
                    f"${scrub:.2f}, and the forecast ${forecast:.2f}")

    if stored >= TERABYTE:
        require(bill <= 1.1 * (storage + scrub), "the bill is too high")
        require(bill / 1.5 <= forecast <= bill * 1.5, "the forecast misses the bill")


def run_here(options):
    library = Library(options, options.inside / "library", options.packs)
    library.adopt()
    check_listings(options, library)
    month = live_months(options, library)

    ratio = library.verification_ratio()
    report(options, f"a verification downloads {ratio:.2f} times the bytes of its files")
    require(1 <= ratio <= 1.2, "that is not one read of each byte")

    library.recover()
    check_costs(options, library, month)


def run_profile(options, name):
    settings = [f"--{option.replace('_', '-')}={getattr(options, option)}"
                for option in ("packs", "months", "days_per_change", "budget_mib", "scrub_days", "speedup")]
    with tempfile.TemporaryDirectory(prefix="cairn-year.") as work:
        command = isolated(options.cairn, options.synthesiser, "--profiles", name, *settings, "--inside", work)
        passed = subprocess.run(command, env=environment(work), stdin=subprocess.DEVNULL, check=False).returncode == 0
    print(f"{name}: {'passed' if passed else 'FAILED'}", flush=True)
    return passed


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cairn", type=os.path.abspath)
    parser.add_argument("synthesiser", type=os.path.abspath, help="the example `synthetic_files`")
    parser.add_argument("--profiles", nargs="+", choices=PROFILES, default=list(PROFILES))
    parser.add_argument("--packs", type=int, default=300_000)
    parser.add_argument("--months", type=int, default=12)
    parser.add_argument("--days-per-change", type=int, choices=[1, 5, 10, 30], default=1)
    parser.add_argument("--budget-mib", type=int, default=10_240, help="of the scrub, for each month")
    parser.add_argument("--scrub-days", type=int, default=30,
                        help="if a jump is this long, a copy that is still queued from before it is read again")
    parser.add_argument("--speedup", type=float, default=50, help="of the provider's listings and request rate")
    parser.add_argument("--workers", type=int, default=1, help="profiles that run at once")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        run_in_namespace(lambda: run_here(options))

    with concurrent.futures.ThreadPoolExecutor(options.workers) as pool:
        passed = list(pool.map(lambda name: run_profile(options, name), options.profiles))
    raise SystemExit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
