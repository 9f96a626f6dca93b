"""A machine with a volume, which is used through the command line alone."""

import fcntl
import json
import os
import signal
import struct
import time

import clocks
from system import attempt, require, run, wait_until

EXT4_IOC_SHUTDOWN = 0x8004587D
EXT4_GOING_FLAGS_NOLOGFLUSH = 2
# Minutes of operation in seconds.
SETTINGS = ["replication.level_deadline_s=3", "replication.probe_interval_s=1", "replication.retry_interval_s=1",
            "checkpoint.delta_interval_s=2", "commit.replicate_open_s=5"]


class Machine:
    def __init__(self, cairn, home, config):
        self.binary = cairn
        self.config = config
        self.calendar = clocks.Calendar(config["calendar"])
        self.mounted_time = clocks.MountedTime(home)
        self.prefix = clocks.prefix(self.mounted_time, self.calendar)
        self.image = home / "disk.img"
        self.disk = home / "disk"
        self.volume = self.disk / "volume"
        self.mountpoint = home / "mnt"
        self.data = self.mountpoint / "data"
        for directory in (self.disk, self.mountpoint):
            directory.mkdir(parents=True)

    def try_cairn(self, *words):
        done = attempt(*self.prefix, self.binary, *words, "--volume", self.volume)
        require("panicked" not in done.stderr, done.stderr)
        return done

    def cairn(self, *words):
        return run(*self.prefix, self.binary, *words, "--volume", self.volume)

    def status(self):
        return json.loads(self.cairn("--json", "status"))

    def new_disk(self):
        self.image.unlink(missing_ok=True)
        run("mkfs.ext4", "-q", "-m", "0", "-O", "^resize_inode", "-E", "lazy_journal_init=1", self.image, "700M")
        self.attach_disk()

    def attach_disk(self):
        run("mount", "-o", "loop,noinit_itable", self.image, self.disk)

    def detach_disk(self):
        wait_until(lambda: attempt("umount", self.disk).returncode == 0, lambda: "the volume's disk stays busy")

    def cut_power(self):
        """Drops every write that the disk has not made durable."""
        os.kill(self.pid(), signal.SIGSTOP)
        descriptor = os.open(self.disk, os.O_RDONLY)
        fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, struct.pack("I", EXT4_GOING_FLAGS_NOLOGFLUSH))
        os.close(descriptor)

    def role(self):
        return ["--local-role", "cache", "--cache-size", "16MiB"] if self.config["cache"] else []

    def queues_in_outage(self):
        return "on_degraded=fail" not in self.config["policy"]

    def create(self, stores):
        if self.config["encrypt"]:
            # An identity opens faster than a passphrase.
            run("age-keygen", "-o", self.config["identity"])
            keys = self.image.with_name("keys")
            run(self.binary, "init", "--volume", keys)
            recipient = run("age-keygen", "-y", self.config["identity"]).strip()
            run(self.binary, "key", "add", "--recipient", recipient, "--volume", keys)
            self.volume.mkdir()
            run("cp", "-a", keys / "keys", self.volume)
            run("sync", "--file-system", self.volume)
        policy = ["--policy", self.config["policy"]] if self.config["policy"] else []
        self.cairn("init", *policy, *self.role(), *(f"--backend={one.url()}" for one in stores))
        interval = self.config["restore_points"]
        self.cairn("config", "set", *SETTINGS, *[f"restore_points.interval_s={interval}"] * (interval is not None))

    def recover(self, store, earlier=(), options=(), may_mix=False, awaits_backends=False):
        """Unless the state was ok, a new backend may have no checkpoint yet. Then the last of `earlier` is supplied."""
        identity = ["--identity", self.config["identity"]] if self.config["encrypt"] else []
        words = ["recover", "--from", store.url(), *identity, *self.role(), *options]
        done = self.try_cairn(*words)
        if done.returncode != 0 and "the server aborted its listing" in done.stderr:
            # The refusal is right, and a restart repairs the server.
            store.disconnect()
            store.connect()
            done = self.try_cairn(*words)
        if "no volume has written its metadata" in done.stderr and len(earlier) >= self.config["backends"]:
            self.recover(earlier[-1], earlier[:-1], options, may_mix, awaits_backends)
            return

        is_mixed = done.returncode == 6 and "mixes moments" in done.stderr
        lacks_backend = done.returncode == 4
        require(done.returncode == 0 or (may_mix and is_mixed) or (awaits_backends and lacks_backend),
                f"`cairn recover` from {store.name} exited with {done.returncode}: {done.stderr}")

    def mount(self):
        done = self.try_mount()
        require(done.returncode == 0, f"`cairn mount` exited with {done.returncode}: {done.stderr}")

    def try_mount(self):
        return self.try_cairn("mount", self.mountpoint, "--take-over")

    def pid(self):
        return int((self.volume / "lock").read_text().split()[0])

    def kill(self, pid=None):
        pid = pid or self.pid()
        os.kill(pid, signal.SIGKILL)
        wait_until(lambda: not os.path.exists(f"/proc/{pid}"), lambda: "the killed daemon does not exit")
        run("umount", "-l", self.mountpoint)

    def await_ok(self):
        def describe():
            status = self.status()
            return f"the state stays {status['state']}: {status['summary']} {status['next_step']}"

        def is_ok():
            time.sleep(0.1)
            return self.status()["state"] == "ok"

        wait_until(is_ok, describe)
