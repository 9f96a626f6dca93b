"""One seed: a drawn configuration, and the events that happen to it while the programs write."""

import contextlib
import json
import random
import shutil
import threading
import time

import oracle
import programs
from history import SavedStates, WholeClaims
from machine import Machine
from stores import ENCODING_KINDS, KINDS, Store
from system import fill, require, run, wait_until

# A slow line recovers once a command has taken this long. The programs saturate it, so that a backup
# or a compaction would outlast the test's patience.
SLOW_COMMAND_S = 20
# A line that works, but on which the file of `slow_fsync` takes several times `replication.level_deadline_s`.
WORKING_LINE_BYTES_PER_S = 1 << 20
SLOW_FILE_BYTES = 10 << 20
# Whether each backend is on this host or another. Seeds take the rows in turn, so a few seeds have every kind.
LAYOUTS = [
    [["here", "elsewhere"], ["elsewhere", "here"]],
    [["here"], ["elsewhere"]],
    [["here", "here", "elsewhere"], ["elsewhere", "here", "here"]],
    [["here", "here"], ["elsewhere", "elsewhere"], ["here", "here", "here"], ["here", "elsewhere", "elsewhere"]],
]


def draw_config(generator, work, backends):
    """Each setting keeps its default in most seeds, as it does for most users."""
    def rarely(*choices):
        return generator.choice(choices) if generator.random() < 0.2 else None

    rules = [["target=2"], ["wait_on=fsync"], ["on_degraded=fail"], ["distinct=site"], ["strategy=size", "strategy=performance"]]
    config = {
        "backends": backends,
        "identity": str(work / "identity.txt"),
        "compress": bool(rarely(True)),
        "calendar": str(work / "date") if generator.random() < 0.5 else None,
        "complete": rarely(0, 1),
        "policy": ",".join(filter(None, (rarely(*choices) for choices in rules))),
        "encrypt": generator.random() < 0.35,
        "cache": backends > 1 and bool(rarely(True)),
        "restore_points": rarely(0, 2, 2, 2),
    }

    # The default target needs three locations. With two, the owner lowers it, as the status advises.
    if backends + (not config["cache"]) < 3 and "target" not in config["policy"]:
        config["policy"] = f"target=2,{config['policy']}".rstrip(",")
    return config


class Site:
    def __init__(self, cairn, work, seed, rescue_python=""):
        # If set, it runs the scripts in `examples` in each drill.
        self.rescue_python = rescue_python
        self.random = random.Random(seed)
        self.work = work
        self.disks = work / "disks"
        self.layout = self.random.choice(LAYOUTS[seed % len(LAYOUTS)])
        self.config = draw_config(self.random, work, len(self.layout))
        # The ignore rules have a generator of their own, which leaves a seed's other draws as they are.
        self.rule_random = random.Random(f"rules {seed}")
        self.machine = Machine(cairn, work, self.config)
        self.writers = programs.Writers(self.machine.data)
        self.stores = []
        # For each fault that lasts, the function that ends it.
        self.faults = {}
        # The backends whose upload limit is to be removed.
        self.unlimited = []
        # What each backup must contain, by its id.
        self.backups = {}
        self.claims = WholeClaims()
        self.saved = SavedStates(self.machine.mountpoint)
        self.drills = 0
        self.lone_drills = 0
        self.off_machine_drills = 0
        self.slow_syncs = 0
        # The newest restore point after a recovery, whose data may not have left the lost machine.
        self.point_of_lost_machine = None
        self.has_destroyed_data = False
        self.started = time.monotonic()

    def note(self, text):
        print(f"{time.monotonic() - self.started:5.1f} s  {text}", flush=True)

    def new_store(self):
        number = len(self.stores)
        settings = ("&encrypt=1" * self.config["encrypt"] + "&compress=zstd" * self.config["compress"]
                    + f"&site=site{number}" * ("distinct=site" in self.config["policy"])
                    + f"&complete={self.config['complete']}" * (self.config["complete"] is not None))
        kinds = ENCODING_KINDS if self.config["encrypt"] or self.config["compress"] else KINDS
        # MinIO refuses requests with another date than its own.
        kinds = [kind for kind in kinds if kind != "s3" or not self.config["calendar"]]
        is_elsewhere = self.layout[number % len(self.layout)] == "elsewhere"
        store = Store(number, self.random.choice(kinds), settings, str(self.disks), is_elsewhere=is_elsewhere)
        store.create()
        self.stores.append(store)
        self.note(f"{store.name} is {store.kind}{', on another host' * is_elsewhere}")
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
        self.draw_rules()
        self.machine.await_ok()
        self.sample_floors()
        self.claims.observe(self.machine.status())
        self.writers.start()

    def draw_rules(self):
        """Gives the volume most of the ignore rules, for all of it or for one folder."""
        present = json.loads(self.machine.cairn("--json", "ignore", "ls"))["rules"]
        for pattern in programs.Builder.RULES:
            is_wanted = self.rule_random.random() < 0.8
            folder = self.rule_random.choice(["/", f"/data/{programs.Builder.name}"])
            if is_wanted != any(rule["pattern"] == pattern for rule in present):
                words = ["add", pattern, "--in", folder] if is_wanted else ["rm", pattern]
                self.note(f"ignore {' '.join(words)}")
                self.command("ignore", *words, "--yes")

    def sample_floors(self):
        floors = self.writers.floors()
        self.claims.sample(floors, self.machine.calendar.now())

    def copy_in(self, source):
        try:
            shutil.copytree(source, self.machine.data, dirs_exist_ok=True)
        except OSError:
            return False
        return self.machine.try_cairn("sync").returncode == 0

    def step(self, is_last):
        self.writers.advance(self.random.uniform(4, 24), self.sample_floors)
        if not self.faults:
            self.draw_rules()
        weights, events = zip(*(pair for pair in EVENTS if self.is_possible(pair[1])), strict=True)
        event = self.random.choices(events, weights)[0]
        self.note(event.__name__)
        drills = self.drills
        event(self)
        floors = self.writers.floors()
        status = self.machine.status()
        # `end` follows the last event with a recovery of its own.
        if not is_last and self.drills == drills and status["state"] == "ok":
            self.drill(floors)
        if is_last or self.faults or self.random.random() < 0.3:
            self.drill_alone()
        self.check_saved_states(count=1)

    def drill_alone(self):
        """A backend that was once whole restores one moment, however far it has fallen behind."""
        members = self.members()
        self.claims.observe(self.machine.status())
        claimed = [store for store in members if store.name in self.claims.moments]
        if claimed:
            store = self.random.choice([one for one in claimed if self.is_impeded(one)] or claimed)
            self.note(f"drill from {store.name} alone")
            oracle.drill_alone(self, self.claims.floors_of(store.name), store)
            self.lone_drills += 1

    def is_impeded(self, store):
        return not self.faults.keys().isdisjoint([store.name, store.disk, ("lag", store.name)])

    def check_saved_states(self, count):
        """What is listed has the bytes that it had. Reading is too slow while a line is limited."""
        if "line" in self.faults or (self.config["cache"] and self.faults):
            return
        listed = self.saved.listed()
        paths = self.random.sample(listed, min(count, len(listed)))
        newest = self.saved.newest_point()
        if newest and newest != self.point_of_lost_machine:
            paths.append(f".restore-points/{newest}")
        with self.writers.paused():
            for path in dict.fromkeys(paths):
                self.saved.check_unless_expired(path, may_be_unreadable=bool(self.faults))
        if not self.has_destroyed_data:
            self.check_versions(f"data/model/overwritten{self.random.randrange(programs.Model.SLOTS)}")

    def check_versions(self, path):
        """A version whose record has expired can still be read for a while, but no longer restored."""
        versions = json.loads(self.machine.cairn("--json", "versions", path))["versions"]
        lost = [one["at"]["name"] for one in versions if one["kind"] == "file" and not one["restorable"]]
        lost = [name for name in lost if not self.saved.has_left_list(f".restore-points/{name}")]
        require(not lost, f"{lost} are listed, but cannot restore {path}")

    def is_possible(self, event):
        needs = {Site.prune: self.backups, Site.rotate: self.config["encrypt"], Site.end_faults: self.faults,
                 Site.slow_line: any(store.has_server for store in self.stores), Site.replace: not self.faults, Site.drain: not self.faults,
                 Site.days_mounted: self.config["calendar"], Site.days_switched_off: self.config["calendar"],
                 Site.hold: self.config["restore_points"] != 0 and not self.faults, Site.snapshot: not self.faults}
        return needs.get(event, True)

    def end(self):
        self.settle()
        # No fault may leave a program unable to write.
        steps = list(self.writers.steps)
        self.writers.is_paused.value = False
        wait_until(lambda: all(now > before for now, before in zip(self.writers.steps, steps, strict=True)),
                   lambda: f"a program cannot write: steps {list(self.writers.steps)}, before {steps}")
        self.drill(self.settle())
        self.lost_host()
        self.slow_fsync()
        self.settle()
        self.check_saved_states(count=len(self.saved.states))
        self.writers.kill()
        self.restore_backups()
        self.machine.cairn("umount", "--force", self.machine.mountpoint)
        self.machine.cairn("fsck")
        self.note(f"passed: {self.drills} recoveries, {self.lone_drills} from one backend, "
                  f"{self.off_machine_drills} without this host, {self.slow_syncs} after a slow fsync, "
                  f"{self.saved.checks} saved states, {len(self.backups)} backups, {sum(self.writers.steps)} steps of the programs")

    def drill(self, floors):
        first = self.random.choice(self.members() or self.stores[-1:])
        late = self.random.random() < 0.5
        self.note(f"drill from {first.name}{', the others late' * late}")
        oracle.drill(self, floors, first, late)
        self.drills += 1

    def settle(self):
        """Ends all faults, and pauses the programs until the state is ok. Returns their floors."""
        self.end_faults()
        return self.pause_until_ok()

    def pause_until_ok(self):
        self.writers.is_paused.value = True
        wait_until(lambda: all(self.writers.resting), lambda: f"a program hangs: {list(self.writers.resting)}")
        floors = self.writers.floors()
        self.machine.await_ok()
        self.saved.note_ok()
        self.claims.observe(self.machine.status())
        return floors

    def command(self, *words):
        """Runs a command that may be refused, since the volume is busy and may have a fault."""
        timer = threading.Timer(SLOW_COMMAND_S, self.end_slow_line)
        timer.start()
        try:
            done = self.machine.try_cairn(*words)
        finally:
            timer.cancel()
            timer.join()
        if done.returncode != 0:
            self.note(f"  exit {done.returncode}: {done.stderr.strip()[-300:]}")
        return done

    def end_slow_line(self):
        if "line" in self.faults:
            self.note("  the line recovers")
            self.faults.pop("line")()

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
        done = self.machine.try_mount()
        if self.machine.disk in self.faults and "its reserve is used up" in done.stderr:
            # Deletions release the reserve of a full disk, and the programs may take it.
            self.faults.pop(self.machine.disk)()
            done = self.machine.try_mount()
        require(done.returncode == 0, f"the volume cannot be mounted again: {done.stderr}")
        self.end_faults()
        self.machine.await_ok()
        programs.check(self.machine.data, self.writers.promises(floors))
        self.writers.reset(floors)
        self.claims.limit(floors)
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
        has_fault = bool(self.faults)
        done = self.command("--json", "backup", "create", "data", "--to", f"{self.work}/backups?encrypt=0")
        require(done.returncode == 0 or has_fault, f"a backup fails without a fault: {done.stderr}")
        if done.returncode == 0:
            self.backups[json.loads(done.stdout)["id"]] = self.writers.promises(floors)

    def prune(self):
        run(self.machine.binary, "backup", "prune", "--from", self.work / "backups", "--keep-last", "1")

    def gc(self):
        self.command("gc", "--run", "--no-grace")

    def gc_with_grace(self):
        self.command("gc", "--run")

    def hold(self):
        name = self.saved.newest_point()
        if name and name != self.point_of_lost_machine:
            state = self.saved.check(f".restore-points/{name}", may_be_unreadable=bool(self.faults))
            if not any(isinstance(digest, OSError) for digest in state.files.values()):
                self.machine.cairn("snapshot", "hold", name)
                state.is_pinned = True

    def snapshot(self):
        name = f"saved-{self.saved.checks}"
        if self.command("snapshot", "create", name).returncode == 0:
            self.saved.check(f".snapshots/{name}", may_be_unreadable=False).is_pinned = True

    def pass_days(self):
        days = self.random.choice([1, 3, 12, 40])
        self.note(f"  {days} days")
        self.machine.calendar.advance(days)
        return days

    def days_mounted(self):
        self.gc_with_grace()
        self.machine.mounted_time.advance(self.pass_days() * 86400)
        self.writers.advance(20, self.sample_floors)
        self.gc_with_grace()
        self.check_saved_states(count=4)

    def days_switched_off(self):
        self.gc_with_grace()
        self.crash()
        self.pass_days()
        self.restart(self.writers.floors())
        self.gc_with_grace()
        self.check_saved_states(count=4)

    def lag(self):
        """Limits the uploads to one backend, which then gets metadata long before data."""
        store = self.random.choice(self.members() or self.stores[-1:])
        if self.faults.keys().isdisjoint([store.name, store.disk, ("lag", store.name), self.machine.disk]):
            self.note(f"  of {store.name}")
            if self.command("backend", "set", store.name, "bandwidth=150KiB").returncode == 0:
                self.faults["lag", store.name] = lambda: self.unlimited.append(store)
                self.writers.advance(40, self.sample_floors)

    def end_limits(self):
        """Needs a mounted volume, unlike the end of the other faults."""
        known = {one["id"] for one in self.machine.status()["backends"]} if self.unlimited else set()
        while self.unlimited:
            name = self.unlimited.pop().name
            if name in known:
                wait_until(lambda name=name: self.command("backend", "set", name, "bandwidth=").returncode == 0,
                           lambda: "the limit of a backend cannot be removed")

    def rotate(self):
        self.command("key", "rotate")

    def replace(self):
        if not self.machine.status()["moves"]:
            self.forget_claims_of_shares()
            old = self.random.choice(self.members())
            new = self.new_store()
            # The successor has neither the host nor the upload limit of the old store.
            self.command("backend", "replace", old.name, new.url() + "&host=" * (not new.is_elsewhere) + "&bandwidth=")

    def drain(self):
        if not self.machine.status()["moves"]:
            self.forget_claims_of_shares()
            old = self.random.choice(self.members())
            if self.command("backend", "add", self.new_store().url()).returncode == 0:
                self.command("backend", "drain", old.name)

    def forget_claims_of_shares(self):
        """One more backend leaves each of the others with a share, but only if the owner has chosen pooling."""
        is_pooled = self.config["complete"] == 0 or ("strategy" in self.config["policy"] and not self.config["complete"])
        if is_pooled:
            self.claims.forget()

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
            self.limit_loopback(rate)

    def limit_loopback(self, rate):
        run("ip", "link", "set", "lo", "mtu", "1500")
        run("tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", rate, "burst", "16kb", "latency", "200ms")
        self.faults["line"] = lambda: run("tc", "qdisc", "delete", "dev", "lo", "root")

    @contextlib.contextmanager
    def working_line(self, stores):
        """Makes the uploads to `stores` slow. If they are all servers, the limit is one that Cairn does not know of."""
        if all(store.has_server for store in stores):
            self.limit_loopback(f"{WORKING_LINE_BYTES_PER_S * len(stores)}bps")
        else:
            for store in stores:
                self.machine.cairn("backend", "set", store.name, f"bandwidth={WORKING_LINE_BYTES_PER_S}")
                self.unlimited.append(store)
        yield
        self.end_faults()
        self.writers.is_paused.value = False

    def slow_fsync(self):
        """An `fsync` outlasts the deadline while its upload advances, and the volume's disk is lost as it returns."""
        floors = self.settle()
        members = self.members()
        path = self.machine.mountpoint / "film"
        self.slow_syncs += 1
        data = programs.content(self.slow_syncs, SLOW_FILE_BYTES)

        with self.working_line(members), programs.synced_and_open(path, data):
            self.note("drill after a slow fsync")
            oracle.drill_synced(self, floors, self.random.choice(members), path, data)
            self.end_faults()
        path.unlink()

    def lost_host(self):
        """The other hosts lag behind, and this one is lost with all its backends as soon as the state is ok."""
        self.end_faults()
        members = self.members()
        elsewhere = [store for store in members if store.is_elsewhere]
        # If all backends are elsewhere, every drill is such a loss. A backend with `complete=0` is exempt.
        if len(elsewhere) in (0, len(members)) or self.config["complete"] == 0:
            return

        with self.working_line(elsewhere):
            self.writers.is_paused.value = False
            self.writers.advance(12, self.sample_floors)
            floors = self.pause_until_ok()
            first = self.random.choice(elsewhere)
            self.note(f"drill from {first.name}, without this host")
            oracle.drill_without_host(self, floors, first)
            self.off_machine_drills += 1

    def full_disk(self):
        store = self.random.choice([None, *self.stores])
        disk = store.disk if store else self.machine.disk
        if disk in self.faults:
            return
        self.note(f"  {disk.name}")
        if store:
            store.fill()
            self.faults[disk] = store.make_room
        else:
            fill(disk)
            self.faults[disk] = lambda: (disk / "filler").unlink(missing_ok=True)

    def end_outages(self):
        while self.faults:
            self.faults.popitem()[1]()

    def end_faults(self):
        self.end_outages()
        self.end_limits()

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
        self.saved.excuse_single_copies()
        self.has_destroyed_data = True
        self.claims.forget()
        # The header of an encoded pack is cached for ten seconds.
        self.machine.mounted_time.advance(11)
        self.command("pin", "verify", "/", "--wait")
        # The scrub also covers the contents of held points and snapshots, which have no path.
        pins = json.loads(self.machine.cairn("--json", "pin", "ls", "--limit", "1000"))["pins"]
        self.command("pin", "verify", *(pin["cid"] for pin in pins), "--wait")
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
        floors = self.settle() if self.machine.queues_in_outage() else None
        self.writers.is_paused.value = False
        self.writers.advance(self.random.uniform(0, 12))
        members = self.members()
        self.crash()
        self.end_outages()
        self.machine.detach_disk()
        self.machine.new_disk()
        first = self.random.choice(members or self.stores[-1:])
        self.note(f"  recover from {first.name}")
        self.machine.recover(first, self.stores[:first.number], may_mix=floors is not None)
        self.saved.forget_unreplicated()
        self.has_destroyed_data = True
        self.restart(floors or self.writers.floors())
        self.point_of_lost_machine = self.saved.newest_point()


EVENTS = [
    (3, Site.backup), (3, Site.prune), (3, Site.gc), (2, Site.rotate), (1, Site.replace), (1, Site.drain),
    (2, Site.outage), (3, Site.slow_line), (1, Site.full_disk), (1, Site.end_faults), (2, Site.flipped_bit),
    (2, Site.kill), (2, Site.power_cut), (1, Site.damaged_staging), (3, Site.lost_machine),
    (4, Site.lag), (2, Site.gc_with_grace), (2, Site.hold), (1, Site.snapshot), (3, Site.days_mounted),
    (3, Site.days_switched_off), (2, Site.lost_host), (1, Site.slow_fsync),
]
