#!/usr/bin/env python3
"""Damages each stored object of a backend in turn, and fails each request of each command. Needs root.

Both sweeps find their objects and requests by observing them, so they cover new formats by themselves."""

import argparse
import concurrent.futures
import os
import subprocess
import tempfile
from pathlib import Path

import sweep_objects
import sweep_requests
from stores import environment
from sweep_site import Site
from system import isolated, run, run_in_namespace

SWEEPS = {
    "recover-s3": sweep_objects.sweep_recoveries,
    "recover-file": sweep_objects.sweep_recoveries,
    "requests-s3": sweep_requests.sweep,
    "scrub-s3": sweep_objects.sweep_scrubs,
    "scrub-file": sweep_objects.sweep_scrubs,
}
# The longest come first, so that the workers finish together.
PARTS = [f"{sweep}-{encoding}" for sweep in SWEEPS for encoding in ("encrypted", "plain")]


def run_here(options):
    sweep, kind, encoding = options.parts[0].split("-")
    run("mount", "-t", "tmpfs", "-o", "mode=700", "none", options.inside)
    site = Site(options.cairn, options.inside, kind, encoding == "encrypted")
    SWEEPS[f"{sweep}-{kind}"](site, options)


def run_part(options, part):
    with tempfile.TemporaryDirectory(prefix="cairn-sweep.") as work:
        command = isolated(options.cairn, "--parts", part, "--seed", options.seed, "--sample", options.sample,
                           f"--only={options.only}", "--inside", work)
        return subprocess.run(command, env=environment(work), stdin=subprocess.DEVNULL, check=False).returncode == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cairn", type=os.path.abspath)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--sample", type=int, default=0, help="trials in each part, or 0 for all")
    parser.add_argument("--seed", type=int, default=1, help="chooses the sample")
    parser.add_argument("--only", default="", help="a regular expression that the name of a trial must contain")
    parser.add_argument("--workers", type=int, default=3, help="parts that run at once")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        run_in_namespace(lambda: run_here(options))

    with concurrent.futures.ThreadPoolExecutor(options.workers) as pool:
        passed = list(pool.map(lambda part: run_part(options, part), options.parts))
    raise SystemExit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
