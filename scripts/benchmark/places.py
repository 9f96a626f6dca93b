"""Where the steps run: the bare disk, FUSE filesystems that do nothing, peers, and Cairn."""

import collections
import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).resolve().parents[2]
# libfuse's example of a filesystem that only passes on what it is asked.
EXAMPLE = "/usr/share/doc/libfuse3-dev/examples/passthrough_ll.c"
# Where processor time goes.
USES = ("in Cairn", "in the kernel for it", "in callers and others", "idle")


def say(text):
    print(text, file=sys.stderr, flush=True)


def run(*command, **options):
    """Runs a command, and ends with what it said when it fails."""
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, **options)
    if done.returncode != 0:
        sys.exit(f"{command[0]} {command[1]}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def drop_caches():
    os.sync()
    if os.geteuid() == 0:
        with contextlib.suppress(OSError):
            pathlib.Path("/proc/sys/vm/drop_caches").write_text("3\n")


class Disk:
    """The bare disk, and what all places have in common."""

    name = "disk"

    def __init__(self, options):
        self.options = options
        self.home = options.work / self.name
        # As deep everywhere: each name of a path costs a look-up.
        self.root = self.home / "mount"
        self.root.mkdir(parents=True)

    def mount(self):
        """Makes `root` ready."""

    def unmount(self):
        """Leaves what was written on the disk."""

    def settle(self):
        """Waits for what goes on behind a step, so that no other place pays for it."""

    def reading(self):
        """A context with the root below which a stream is read."""
        return contextlib.nullcontext(self.root)

    def counters(self):
        """What it has counted since it was mounted."""
        return collections.Counter()


class Fuse(Disk):
    """A program that serves `root` and stays in the foreground."""

    command = None
    process = None

    def __init__(self, options):
        super().__init__(options)
        self.files = self.home / "files"
        self.files.mkdir()
        self.log = self.home / "log"

    def serve(self):
        """The command line."""
        raise NotImplementedError

    def mount(self):
        with open(self.log, "ab") as log:
            command = [str(word) for word in self.serve()]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        end = time.monotonic() + 30
        while not os.path.ismount(self.root):
            if self.process.poll() is not None or time.monotonic() > end:
                sys.exit(f"{self.name} did not mount: {self.log.read_text()[-2000:]}")
            time.sleep(0.005)

    def ticks(self):
        """Processor time so far: utime and stime of proc_pid_stat(5)."""
        fields = pathlib.Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return int(fields[11]), int(fields[12])

    def settle(self):
        """Until it hardly uses a processor; for two minutes at most."""
        for _ in range(1200):
            before = sum(self.ticks())
            time.sleep(0.1)
            if sum(self.ticks()) - before <= 1:
                return
        say(f"  {self.name} is still at work: that is in the figures")

    def unmount(self):
        if self.process is None:
            return
        if os.path.ismount(self.root):
            run("fusermount3", "-u", self.root)
        self.process.wait(timeout=300)
        self.process = None


class Libfuse(Fuse):
    """What a FUSE filesystem costs that does nothing: libfuse's passthrough_hp where it is on the
    PATH; else, as Debian does not ship its source, passthrough_ll with the same options."""

    name = "libfuse"

    def serve(self):
        if shutil.which("passthrough_hp"):
            return ["passthrough_hp", "--foreground", self.files, self.root]
        program = self.options.work / "passthrough_ll"
        if not program.exists():
            flags = run("pkg-config", "--cflags", "--libs", "fuse3").split()
            run("gcc", "-O2", "-o", program, EXAMPLE, *flags)
        words = f"source={self.files},cache=always,xattr,default_permissions"
        return [program, "-f", "-o", words, self.root]


class LibfuseCopying(Fuse):
    """passthrough_hp without splice(2)."""

    name = "libfuse-nosplice"

    def serve(self):
        return ["passthrough_hp", "--foreground", "--nosplice", self.files, self.root]


class Bare(Fuse):
    """examples/bare_loop.rs: `fuser` with Cairn's settings, and no work of its own."""

    name = "bare"
    flags = ()

    def serve(self):
        return [self.options.cairn.parent / "examples/bare_loop", self.files, self.root, *self.flags]


class BarePassthrough(Bare):
    """The same; the kernel reads and writes the files below by itself."""

    name = "bare-passthrough"
    flags = ("passthrough",)


class BareWriteback(Bare):
    """The same; the kernel gathers writes."""

    name = "bare-writeback"
    flags = ("writeback",)


class BareInMemory(Bare):
    """The same over tmpfs: what the requests cost by themselves."""

    name = "bare-tmpfs"

    def __init__(self, options):
        super().__init__(options)
        self.files.rmdir()
        self.files = pathlib.Path(tempfile.mkdtemp(prefix="cairn-bench.", dir="/dev/shm"))

    def unmount(self):
        super().unmount()
        if self.options.over:
            shutil.rmtree(self.files)


class BareXattr(BareInMemory):
    """The same with extended attributes: it gets the requests that Cairn gets."""

    name = "bare-xattr"
    flags = ("xattr",)


class BareDirect(BareInMemory):
    """The same; what is written to a new file is not cached, which spares a request."""

    name = "bare-direct"
    flags = ("xattr-direct",)


class Bindfs(Fuse):
    """bindfs."""

    name = "bindfs"

    def serve(self):
        return ["bindfs", "-f", self.files, self.root]


class Gocryptfs(Fuse):
    """gocryptfs: encrypts file by file."""

    name = "gocryptfs"
    password = ("-q", "-extpass", "echo", "-extpass", "bench")

    def serve(self):
        if not any(self.files.iterdir()):
            run("gocryptfs", "-init", *self.password, self.files)
        return ["gocryptfs", "-fg", *self.password, self.files, self.root]


class Rclone(Fuse):
    """rclone mount with a full cache, over a directory."""

    name = "rclone"

    def serve(self):
        cache = ["--vfs-cache-mode", "full", "--cache-dir", self.home / "cache"]
        return ["rclone", "mount", f":local:{self.files}", self.root, "--config", "/dev/null", *cache]


class JuiceFs(Fuse):
    """JuiceFS with metadata in SQLite and data in a directory."""

    name = "juicefs"

    def serve(self):
        meta = f"sqlite3://{self.home}/meta.db"
        if not (self.home / "meta.db").exists():
            run("juicefs", "format", "--storage", "file", "--bucket", f"{self.files}/", meta, "bench")
        cache = ["--cache-dir", self.home / "cache", "--no-usage-report"]
        return ["juicefs", "mount", *cache, meta, self.root]


class Kubo(Fuse):
    """Kubo's mount of its mutable files, on a node that talks to nobody."""

    name = "kubo"

    def serve(self):
        ipfs = ["ipfs", "--repo-dir", self.files]
        if not any(self.files.iterdir()):
            run(*ipfs, "init", "--profile", "test")
            for name in ("ipfs", "ipns"):
                (self.home / name).mkdir()
        mounts = [f"--mount-{name}={self.home / name}" for name in ("ipfs", "ipns")]
        return ["env", "IPFS_TELEMETRY=off", *ipfs, "daemon", "--routing=none", "--mount", *mounts,
                f"--mount-mfs={self.root}"]

    def unmount(self):
        if self.process is not None:
            self.process.terminate()
            self.process.wait(timeout=300)
        super().unmount()


class Cairn(Fuse):
    """Cairn at the level that was asked for."""

    name = "cairn"
    most_mib = 0

    def __init__(self, options):
        super().__init__(options)
        self.level = options.level
        self.policy = f"level={options.level},wait_on={options.wait_on}"
        self.backends = options.backends

    def serve(self):
        # One disk for all: the domains are named, so that each copy counts.
        places = [f"file://{self.home}/backend-{i}?domain=bench-{i}" for i in range(self.backends)]
        backends = [word for place in places for word in ("--backend", place)]
        if (self.home / "volume").exists():
            backends = []
        command = [self.options.cairn, "mount", self.root, "--volume", self.home / "volume"]
        return [*command, *backends, "--foreground", "-o", self.policy]

    def settle(self):
        """Waits until all is committed and no copy is left to make; for ten minutes at most."""
        end = time.monotonic() + 600
        while time.monotonic() < end:
            status = json.loads(run(self.options.cairn, "status", self.root, "--json"))
            if status["queue"]["pending"] == 0 and self.metrics()["cairn_vfs_nodes"] == 0:
                return super().settle()
            time.sleep(0.1)
        say(f"  {self.name} still has copies to make: they are in the figures")

    def processor_seconds(self):
        """So far, of all processors; those of the machine are by proc_stat(5)."""
        own, kernel = self.ticks()
        machine = [int(word) for word in pathlib.Path("/proc/stat").read_text().split()[1:9]]
        idle = machine[3] + machine[4]
        ticks = (own, kernel, sum(machine) - idle - own - kernel, idle)
        return collections.Counter({use: n / os.sysconf("SC_CLK_TCK") for use, n in zip(USES, ticks)})

    def metrics(self):
        lines = run(self.options.cairn, "stats", "--volume", self.root).splitlines()
        rows = (line.rsplit(" ", 1) for line in lines if line.startswith("cairn_"))
        return {name: float(value) for name, value in rows}

    def counters(self):
        """Requests by operation, and `hashed` bytes."""
        metrics = self.metrics()
        found = collections.Counter(hashed=int(metrics["cairn_vfs_hashed_bytes_total"]))
        for name, value in metrics.items():
            if name.startswith("cairn_fuse_requests_total"):
                found[name.split('"')[1]] += int(value)
        return found

    def resident_mib(self, most=False):
        return int(self.metrics()[f"cairn_daemon_{'most_' * most}resident_bytes"]) >> 20

    def unmount(self):
        if self.process is not None:
            if os.path.ismount(self.root):
                self.most_mib = max(self.most_mib, self.resident_mib(most=True))
                run(self.options.cairn, "umount", self.root)
        super().unmount()


class CairnQuorum(Cairn):
    """Cairn with two directories; each close waits for a quorum of three copies."""

    name = "cairn-quorum"

    def __init__(self, options):
        super().__init__(options)
        self.level = "QUORUM"
        self.policy, self.backends = "min=2,target=3,level=QUORUM,wait_on=close", 2


class CairnPassthrough(Cairn):
    """Cairn with `-o passthrough=unverified`; streams are read from a snapshot."""

    name = "cairn-passthrough"

    def __init__(self, options):
        super().__init__(options)
        self.policy += ",passthrough=unverified"

    @contextlib.contextmanager
    def reading(self):
        opens = lambda: self.metrics()["cairn_fuse_passthrough_opens_total"]
        before = opens()
        run(self.options.cairn, "snapshot", "create", "read", "--path", self.root)
        yield self.root / ".snapshots/read"
        if opens() == before:
            sys.exit(f"{self.name}: nothing passed through: {self.log.read_text()[-2000:]}")
        run(self.options.cairn, "snapshot", "rm", "read", self.root)


PLACES = {
    place.name: place
    for place in [
        Disk, Libfuse, LibfuseCopying, Bare, BarePassthrough, BareWriteback, BareInMemory, BareXattr, BareDirect,
        Bindfs, Gocryptfs, Rclone, JuiceFs, Kubo, Cairn, CairnQuorum, CairnPassthrough,
    ]
}
