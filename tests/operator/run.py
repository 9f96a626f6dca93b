#!/usr/bin/env python3
"""A seeded test of the whole program, through the mount and the command line. Needs root.

Each seed draws a configuration, mostly of defaults, and then events, while git, SQLite, a model
writer and one that moves files across drawn ignore rules keep running. Whenever the state is `ok`, a recovery from a copy of the backends must have
every acknowledged byte and pass the programs' own checks. If some backends are on other hosts, those
alone must suffice. An `fsync` that succeeds on a slow but working line must be recoverable at once.
Every listed backup must restore.

In every state, a backend that was once whole must recover alone to one moment, no older than the
status has claimed, and the listed restore points and snapshots must give the bytes that they had.

The seed fixes the configuration, but the timing of the programs and of Cairn varies."""

import argparse
import concurrent.futures
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import events
import oracle
from stores import environment
from system import isolated, run_in_namespace


def run_here(options, work):
    site = events.Site(options.cairn, work, options.seed, options.rescue)
    try:
        site.begin()
        for number in range(options.events):
            site.step(is_last=number + 1 == options.events)
        site.end()
    except BaseException:
        log = site.machine.volume / "daemon.log"
        if os.path.exists(log):
            shutil.copy(log, work)
        if options.keep:
            subprocess.run(["rsync", "-a", "--exclude=filler", site.disks, site.machine.volume, work / "kept"],
                           stderr=subprocess.DEVNULL, check=False)
        raise


def run_seed(options, seed):
    work = Path(tempfile.mkdtemp(prefix=f"cairn-operator-{seed}.", dir=os.environ.get("TMPDIR", "/var/tmp")))
    command = isolated(options.cairn, "--seed", seed, "--events", options.events, "--inside", work,
                       f"--rescue={options.rescue}", *["--keep"] * options.keep)
    done = subprocess.run(command, env=environment(work), stdin=subprocess.DEVNULL,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", check=False)
    if done.returncode == 0:
        print(f"seed {seed}: {done.stdout.splitlines()[-1].strip()}", flush=True)
    else:
        log = work / "daemon.log"
        tail = log.read_text(errors="replace").splitlines()[-15:] if log.exists() else []
        print(f"seed {seed} FAILED in {work}\n{done.stdout}", *tail, sep="\n", flush=True)
    if done.returncode == 0 or not options.keep:
        shutil.rmtree(work)
    return done.returncode == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cairn", type=os.path.abspath)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
    parser.add_argument("--events", type=int, default=4, help="events in each seed")
    parser.add_argument("--workers", type=int, default=3, help="seeds that run at once")
    parser.add_argument("--keep", action="store_true", help="keep the files of a seed that fails")
    parser.add_argument("--rescue", default="", metavar="PYTHON",
                        help="also read the backends with the scripts in examples, run by this Python with pyarrow")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--drill", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.drill:
        run_in_namespace(lambda: oracle.recover_copy(options.cairn, options.drill))
    if options.inside:
        run_in_namespace(lambda: run_here(options, options.inside))
    with concurrent.futures.ThreadPoolExecutor(options.workers) as pool:
        passed = list(pool.map(lambda seed: run_seed(options, seed), range(options.seed, options.seed + options.seeds)))
    print(f"{sum(passed)} of {len(passed)} seeds passed")
    raise SystemExit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
