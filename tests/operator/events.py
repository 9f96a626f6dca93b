"""One seed: a drawn configuration, and the events that happen to it while the programs write."""

import json
import random
import shutil
import time

import oracle
import programs
from machine import Machine
from stores import ENCODING_KINDS, KINDS, Store
from system import fill, require, run, wait_until


def draw_config(generator, work):
    cache = generator.random() < 0.25
    backends = generator.choice([2, 3] if cache else [1, 2, 2, 3])
    target = generator.randint(2, backends + (not cache))
    sites = generator.random() < 0.25
    rules = [f"min=2,target={target}", f"wait_on={generator.choice(['close', 'fsync'])}",
             f"on_degraded={generator.choice(['fail', 'queue'])}", *["distinct=site"] * sites]
    return {
        "cache": cache, "backends": backends, "sites": sites, "policy": ",".join(rules),
        "encrypt": generator.random() < 0.35, "compress": generator.random() < 0.25,
        "restore_points": generator.choice([0, 2, 300]), "identity": str(work / "identity.txt"),
    }


class Site:
    def __init__(self, cairn, work, seed):
        self.random = random.Random(seed)
        self.work = work
        self.disks = work / "disks"
        self.config = draw_config(self.random, work)
        self.machine = Machine(cairn, work, self.config)
        self.writers = programs.Writers(self.machine.data)
        self.stores = []
        # For each fault that lasts, the function that ends it.
        self.faults = {}
        # What each backup must contain, by its id.
        self.backups = {}
        self.drills = 0
        self.started = time.monotonic()

    def note(self, text):
        print(f"{time.monotonic() - self.started:5.1f} s  {text}", flush=True)

    def new_store(self):
        number = len(self.stores)
        settings = ("&encrypt=1" * self.config["encrypt"] + "&compress=zstd" * self.config["compress"]
                    + f"&site=site{number}" * self.config["sites"])
        kinds = ENCODING_KINDS if self.config["encrypt"] or self.config["compress"] else KINDS
        store = Store(number, self.random.choice(kinds), settings, str(self.disks))
        store.create()
        self.stores.append(store)
        self.note(f"{store.name} is {store.kind}")
        return store

    def members(self):
        """Returns the backends that the volume uses and is not leaving."""
        status = self.machine.status()
        names = {one["id"] for one in status["backends"] if not one.get("draining")}
        leaving = " ".join(job["what"] for job in status["moves"])
        return [store for store in self.stores if store.name in names and store.name not in leaving]

    def begin(self):
        self.note(json.dumps(self.config))
        self.machine.new_disk()
        self.machine.create([self.new_store() for _ in range(self.config["backends"])])
        self.machine.mount()
        self.machine.data.mkdir()
        seed = self.work / "initial"
        seed.mkdir()
        for program in programs.PROGRAMS:
            program.create(seed)
        wait_until(lambda: self.copy_in(seed), lambda: "the first files cannot be written")
        self.machine.await_ok()
        self.writers.start()

    def copy_in(self, source):
        try:
            shutil.copytree(source, self.machine.data, dirs_exist_ok=True)
        except OSError:
            return False
        return self.machine.try_cairn("sync").returncode == 0

    def step(self, is_last):
        self.writers.advance(self.random.uniform(4, 24))
        weights, events = zip(*(pair for pair in EVENTS if self.is_possible(pair[1])), strict=True)
        event = self.random.choices(events, weights)[0]
        self.note(event.__name__)
        drills = self.drills
        event(self)
        floors = self.writers.floors()
        # `end` follows the last event with a recovery of its own.
        if not is_last and self.drills == drills and self.machine.status()["state"] == "ok":
            self.drill(floors)

    def is_possible(self, event):
        needs = {Site.prune: self.backups, Site.rotate: self.config["encrypt"], Site.end_faults: self.faults,
                 Site.slow_line: any(store.has_server for store in self.stores), Site.replace: not self.faults, Site.drain: not self.faults}
        return needs.get(event, True)

    def end(self):
        self.settle()
        # No fault may leave a program unable to write.
        steps = list(self.writers.steps)
        self.writers.is_paused.value = False
        wait_until(lambda: all(now > before for now, before in zip(self.writers.steps, steps, strict=True)),
                   lambda: f"a program cannot write: steps {list(self.writers.steps)}, before {steps}")
        self.drill(self.settle())
        self.writers.kill()
        self.restore_backups()
        self.machine.cairn("umount", "--force", self.machine.mountpoint)
        self.machine.cairn("fsck")
        self.note(f"passed: {self.drills} recoveries, {len(self.backups)} backups, {sum(self.writers.steps)} steps of the programs")

    def drill(self, floors):
        first = self.random.choice(self.members() or self.stores[-1:])
        late = self.random.random() < 0.5
        self.note(f"drill from {first.name}{', the others late' * late}")
        oracle.drill(self, floors, first, late)
        self.drills += 1

    def settle(self):
        """Ends all faults, and pauses the programs until the state is ok. Returns their floors."""
        self.end_faults()
        self.writers.is_paused.value = True
        wait_until(lambda: all(self.writers.resting), lambda: f"a program hangs: {list(self.writers.resting)}")
        floors = self.writers.floors()
        self.machine.await_ok()
        return floors

    def command(self, *words):
        """Runs a command that may be refused, since the volume is busy and may have a fault."""
        done = self.machine.try_cairn(*words)
        if done.returncode != 0:
            self.note(f"  exit {done.returncode}: {done.stderr.strip()[-300:]}")
        return done

    def restore_backups(self):
        target = self.work / "backups"
        if not self.backups:
            return
        listed = json.loads(run(self.machine.binary, "--json", "backup", "ls", "--from", target))
        require(listed["backups"], "no backup is listed")
        for backup in listed["backups"]:
            copy = self.work / "restored"
            run(self.machine.binary, "backup", "restore", "--from", target, "--at", backup["id"], "--to", copy)
            programs.check(copy, self.backups[backup["id"]])
            shutil.rmtree(copy)

    def restart(self, floors):
        self.machine.mount()
        self.end_faults()
        self.machine.await_ok()
        programs.check(self.machine.data, self.writers.promises(floors))
        self.writers.reset(floors)
        self.writers.start()

    def crash(self, before_kill=lambda: None):
        pid = self.machine.pid()
        self.writers.stop()
        before_kill()
        self.machine.kill(pid)
        self.writers.kill()

    # The events.

    def backup(self):
        floors = self.writers.floors()
        done = self.command("--json", "backup", "create", "data", "--to", self.work / "backups")
        require(done.returncode == 0 or self.faults, f"a backup fails without a fault: {done.stderr}")
        if done.returncode == 0:
            self.backups[json.loads(done.stdout)["id"]] = self.writers.promises(floors)

    def prune(self):
        run(self.machine.binary, "backup", "prune", "--from", self.work / "backups", "--keep-last", "1")

    def gc(self):
        self.command("gc", "--run", "--no-grace")

    def rotate(self):
        self.command("key", "rotate")

    def replace(self):
        if not self.machine.status()["moves"]:
            self.command("backend", "replace", self.random.choice(self.members()).name, self.new_store().url())

    def drain(self):
        if not self.machine.status()["moves"]:
            old = self.random.choice(self.members())
            if self.command("backend", "add", self.new_store().url()).returncode == 0:
                self.command("backend", "drain", old.name)

    def outage(self):
        store = self.random.choice(self.stores)
        if store.name not in self.faults:
            self.note(f"  of {store.name}")
            store.disconnect()
            self.faults[store.name] = store.connect

    def slow_line(self):
        """Limits the loopback device, which carries the traffic of all servers in both directions."""
        if "line" not in self.faults:
            rate = self.random.choice(["1mbit", "2mbit", "20mbit"])
            self.note(f"  of {rate}")
            run("ip", "link", "set", "lo", "mtu", "1500")
            run("tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", rate, "burst", "16kb", "latency", "200ms")
            self.faults["line"] = lambda: run("tc", "qdisc", "delete", "dev", "lo", "root")

    def full_disk(self):
        disk = self.random.choice([self.machine.disk, *(store.disk for store in self.stores)])
        if disk not in self.faults:
            self.note(f"  {disk.name}")
            fill(disk)
            self.faults[disk] = lambda: (disk / "filler").unlink(missing_ok=True)

    def end_faults(self):
        while self.faults:
            self.faults.popitem()[1]()

    def flipped_bit(self):
        """Damages a backend while every file has another copy. `pin verify` stands in for the monthly scrub."""
        self.settle()
        files = [path for store in self.members() for path in store.scrubbed_files()]
        keys = [path for path in files if path.name.startswith("keys-")]
        if keys and self.random.random() < 0.5:
            damaged = [path for path in keys if path.parent == keys[0].parent]
        else:
            damaged = self.random.sample(files, min(len(files), 1))
        for path in damaged:
            self.note(f"  {path.relative_to(self.disks)}")
            self.flip(path)
        self.command("pin", "verify", "/", "--wait")
        self.drill(self.settle())
        self.writers.is_paused.value = False

    def flip(self, path):
        try:
            with open(path, "r+b") as file:
                data = file.read()
                if data:
                    at = self.random.randrange(len(data))
                    file.seek(at)
                    file.write(bytes([data[at] ^ 4]))
        except FileNotFoundError:
            self.note("  it was deleted meanwhile")

    def kill(self):
        self.crash()
        self.restart(self.writers.floors())

    def power_cut(self):
        self.crash(self.machine.cut_power)
        self.machine.detach_disk()
        self.machine.attach_disk()
        self.restart(self.writers.floors())

    def damaged_staging(self):
        """Damages the open log on the local disk during a crash, while the backends have all of it."""
        floors = self.settle()
        inode = (self.machine.data / "model/log").stat().st_ino
        self.crash()
        for path in (self.machine.volume / "store/staging").glob(f"{inode}-*"):
            with open(path, "r+b") as file:
                file.seek(max(floors[-1][programs.Model.LOG] * programs.Model.ENTRY - 1000, 0))
                file.write(b"damage")
        self.restart(floors)

    def lost_machine(self):
        # With on_degraded=queue, only the state `ok` promises that the backends have a write.
        floors = self.settle() if "on_degraded=queue" in self.config["policy"] else None
        self.writers.is_paused.value = False
        self.writers.advance(self.random.uniform(0, 12))
        members = self.members()
        self.crash()
        self.end_faults()
        self.machine.detach_disk()
        self.machine.new_disk()
        first = self.random.choice(members or self.stores[-1:])
        self.note(f"  recover from {first.name}")
        self.machine.recover(first, self.stores[:first.number])
        self.restart(floors or self.writers.floors())


EVENTS = [
    (3, Site.backup), (3, Site.prune), (3, Site.gc), (2, Site.rotate), (1, Site.replace), (1, Site.drain),
    (2, Site.outage), (3, Site.slow_line), (1, Site.full_disk), (1, Site.end_faults), (2, Site.flipped_bit),
    (2, Site.kill), (2, Site.power_cut), (1, Site.damaged_staging), (3, Site.lost_machine),
]
