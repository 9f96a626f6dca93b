"""Runs the commands of the installed unit file and listens on a real notification socket.

It stands in for systemd, which cannot boot in the test's namespace.
usage: service.py UNIT_FILE INSTANCE
"""

import os
import shlex
import signal
import socket
import string
import subprocess
import sys
from pathlib import Path

text = Path(sys.argv[1]).read_text().replace("%i", sys.argv[2])
unit = dict(line.split("=", 1) for line in text.splitlines() if "=" in line and not line.startswith("#"))
variables = dict(word.split("=", 1) for word in unit["Environment"].split())
mountpoint = Path(variables["MOUNTPOINT"])
listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
listener.bind("/run/notify")
listener.settimeout(120)


def command(key, **overrides):
    line = string.Template(unit[key].lstrip("-")).substitute({"OPTIONS": "", **variables, **overrides})
    return shlex.split(line)


def await_notification(start):
    while not any(line.startswith(start) for line in listener.recv(4096).decode().split("\n")):
        pass


def start():
    subprocess.run(command("ExecStartPre"), check=False, timeout=120)
    daemon = subprocess.Popen(command("ExecStart"), env={**os.environ, "NOTIFY_SOCKET": "/run/notify"})
    await_notification("READY=1")
    assert mountpoint.is_mount(), "the daemon reported readiness before it had mounted"
    return daemon


def expect_clean_stop(daemon):
    await_notification("STOPPING=1")
    assert daemon.wait(120) == 0
    assert not mountpoint.is_mount()


daemon = start()
await_notification(f"STATUS=Mounted at {mountpoint}; ")
(mountpoint / "second").write_text("stopped by ExecStop")
subprocess.run(command("ExecStop"), check=True, timeout=120)
expect_clean_stop(daemon)

daemon = start()
(mountpoint / "third").write_text("stopped by SIGTERM")
daemon.send_signal(signal.SIGTERM)
expect_clean_stop(daemon)

# A restart after a crash replaces the dead mount.
daemon = start()
daemon.kill()
daemon.wait(120)
daemon = start()
assert (mountpoint / "first").read_text() == "kept\n"
assert (mountpoint / "second").read_text() == "stopped by ExecStop"
assert (mountpoint / "third").read_text() == "stopped by SIGTERM"
subprocess.run(command("ExecStop"), check=True, timeout=120)
expect_clean_stop(daemon)

missing = subprocess.run(command("ExecStart", VOLUME="/var/lib/cairn/missing"), check=False, timeout=120)
assert missing.returncode == 3
assert not Path("/var/lib/cairn/missing").exists()
