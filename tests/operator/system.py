"""Runs commands, waits for conditions, and isolates a run from the machine."""

import contextlib
import os
import subprocess
import sys
import time
import traceback

# How long a command or a condition may take before it counts as a hang. This is no bound on speed.
PATIENCE = 180


class Violation(Exception):
    """Cairn has broken a promise."""


def require(condition, message):
    if not condition:
        raise Violation(message)


def attempt(*words, **options):
    try:
        return subprocess.run(list(map(str, words)), capture_output=True, text=True, errors="replace", check=False,
                              stdin=subprocess.DEVNULL, timeout=PATIENCE, **options)
    except subprocess.TimeoutExpired:
        raise Violation(f"`{' '.join(map(str, words))}` hangs") from None


def run(*words, **options):
    done = attempt(*words, **options)
    output = done.stdout[-1000:] + done.stderr[-2000:]
    require(done.returncode == 0, f"`{' '.join(map(str, words))}` exited with {done.returncode}: {output}")
    return done.stdout


def wait_until(holds, describe, patience=PATIENCE):
    deadline = time.monotonic() + patience
    while not holds():
        if time.monotonic() > deadline:
            raise Violation(f"timed out: {describe()}")
        time.sleep(0.2)


def isolated(*arguments):
    """Returns a command that runs this script with mounts, a network and processes of its own, which end with it."""
    # The shell stays as process 1, and reaps the daemons.
    script = 'ip link set lo up && "$@"; exit $?'
    return ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", script, "sh",
            sys.executable, "-B", sys.argv[0], *map(str, arguments)]


def run_in_namespace(work):
    """Calls `work`, and exits at once. The writers may be blocked on a dead mount, and end with the namespace."""
    try:
        work()
    except Violation as violation:
        print(f"VIOLATION: {violation}", flush=True)
        os._exit(1)
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
        os._exit(2)
    os._exit(0)


def fill(directory):
    """Takes all free space of a filesystem, as another program would."""
    with contextlib.suppress(OSError), open(directory / "filler", "ab", buffering=0) as filler:
        free = int(run("df", "--output=avail", "-B1", directory).split()[1])
        attempt("fallocate", "-l", max(free - (1 << 20), 1), directory / "filler")
        while True:
            filler.write(bytes(4096))
