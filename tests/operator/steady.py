#!/usr/bin/env python3
"""Checks that the whole point of an off-site bucket keeps advancing under constant writers. Needs root.

The volume has its default settings, a directory backend, and a bucket behind a limited line. The first
minutes measure what the writers need on an unlimited line. Then the line gets twice that capacity."""

import argparse
import itertools
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import oracle
import programs
from history import WholeClaims
from machine import Machine
from stores import Store, environment
from system import isolated, require, run, run_in_namespace

CALIBRATION_S = 180
SAMPLE_INTERVAL_S = 10
MAX_AGE_S = 3600


def line_bytes():
    """Returns the traffic of the loopback device, in both directions."""
    (row,) = (line for line in Path("/proc/net/dev").read_text().splitlines() if line.strip().startswith("lo:"))
    return int(row.partition(":")[2].split()[0])


class SteadySite:
    def __init__(self, cairn, work, slowdown):
        self.work = work
        self.config = {"cache": False, "encrypt": False, "calendar": None, "backends": 2, "policy": "min=2,target=3"}
        self.machine = Machine(cairn, work, self.config)
        self.stores = [Store(0, "file", "", str(work / "disks"), "8g"), Store(1, "s3", "", str(work / "disks"), "8g")]
        self.bucket = self.stores[1]
        self.writers = programs.Writers(self.machine.data, slowdown)
        self.claims = WholeClaims()
        self.has_destroyed_data = False
        self.rescue_python = ""

    def begin(self):
        run("ip", "link", "set", "lo", "mtu", "1500")
        for store in self.stores:
            store.create()
        self.machine.cairn("init", "--policy", self.config["policy"], *(f"--backend={one.url()}" for one in self.stores))
        self.machine.mount()
        self.machine.data.mkdir()
        for program in programs.PROGRAMS:
            program.create(self.machine.data)
        self.machine.cairn("sync")
        self.writers.start()

    def watch(self, seconds):
        """Returns the ages of the bucket's whole point during that time."""
        ages = []
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.claims.sample(self.writers.floors(), time.time())
            time.sleep(SAMPLE_INTERVAL_S)
            self.claims.observe(self.machine.status())
            require(self.bucket.name in self.claims.moments, "the bucket has no whole point")
            ages.append(time.time() - self.claims.moments[self.bucket.name])
            require(ages[-1] <= MAX_AGE_S, f"the whole point is {ages[-1]:.0f} s old")
        return ages

    def traffic_rate(self, seconds):
        before = line_bytes()
        start = time.monotonic()
        ages = self.watch(seconds)
        return (line_bytes() - before) / (time.monotonic() - start), ages


def run_here(options):
    site = SteadySite(options.cairn, options.inside, options.slowdown)
    site.begin()
    needed, _ = site.traffic_rate(CALIBRATION_S)
    print(f"the writers need {needed / 1024:.0f} KiB/s", flush=True)

    run("tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", f"{2 * needed:.0f}bps", "burst", "16kb", "latency", "200ms")
    used, ages = site.traffic_rate(options.minutes * 60)
    advances = sum(later < earlier for earlier, later in itertools.pairwise(ages))
    print(f"in {options.minutes} minutes at twice that, they used {used / 1024:.0f} KiB/s; the whole point advanced "
          f"{advances} times, and its age was {statistics.median(ages):.0f} s in the median and {max(ages):.0f} s at most", flush=True)

    oracle.drill_alone(site, site.claims.floors_of(site.bucket.name), site.bucket)
    print("the bucket alone recovers to that moment or a later one", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cairn", type=os.path.abspath)
    parser.add_argument("--minutes", type=int, default=75, help="the time on the limited line")
    parser.add_argument("--slowdown", type=int, default=20, help="multiplies the pauses of the writers")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--drill", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.drill:
        run_in_namespace(lambda: oracle.recover_copy(options.cairn, options.drill))
    if options.inside:
        run_in_namespace(lambda: run_here(options))

    work = Path(tempfile.mkdtemp(prefix="cairn-steady.", dir=os.environ.get("TMPDIR", "/var/tmp")))
    command = isolated(options.cairn, "--minutes", options.minutes, "--slowdown", options.slowdown, "--inside", work)
    done = subprocess.run(command, env=environment(work), stdin=subprocess.DEVNULL, check=False)
    if done.returncode != 0:
        raise SystemExit(f"FAILED in {work}")
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
