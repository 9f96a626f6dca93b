"""The programs that write to the volume, and their own checks.

Each program counts what it was promised in shared memory. A check gets those counts as `floor`,
and accepts any state from there on."""

import contextlib
import multiprocessing
import os
import random
import shutil
import signal
import sqlite3
import time

from system import PATIENCE, Violation, require, run

ROWS = 300
PAGE = 4096


def sync_directory(path):
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


class Database:
    counters = 1

    def __init__(self, mode):
        self.name = f"{mode}.db"
        self.mode = mode

    def create(self, data):
        with contextlib.closing(sqlite3.connect(data / self.name)) as database:
            database.executescript(f"""pragma journal_mode={self.mode};
                create table accounts(id integer primary key, balance, padding);
                create index by_balance on accounts(balance); create table commits(n); insert into commits values(0)""")
            database.executemany("insert into accounts values(?, 0, randomblob(600))", [(n,) for n in range(ROWS)])
            database.commit()

    def write(self, data, acknowledged, _generation):
        with contextlib.closing(sqlite3.connect(data / self.name)) as database:
            # A small cache makes a large transaction write before it commits.
            database.executescript("pragma synchronous=extra; pragma cache_size=10; pragma wal_autocheckpoint=50")
            while True:
                for amount in [7, -7] * random.choice([1, 1, 30]):
                    database.execute("update accounts set balance = balance + ? where id = ?",
                                     (amount, random.randrange(ROWS)))
                database.execute("update commits set n = n + 1")
                (number,) = database.execute("select n from commits").fetchone()
                database.commit()
                acknowledged[0] = number
                yield 0.1

    def check(self, data, floor, _generation):
        queries = ["pragma integrity_check", "select count(*), sum(balance) from accounts not indexed", "select n from commits"]
        try:
            with contextlib.closing(sqlite3.connect(data / self.name)) as database:
                integrity, accounts, commits = (database.execute(query).fetchone() for query in queries)
        except sqlite3.Error as error:
            raise Violation(f"{self.name} is damaged: {error}") from None
        require((integrity, accounts) == (("ok",), (ROWS, 0)), f"{self.name} is damaged: {integrity}, {accounts}")
        require(commits[0] >= floor[0], f"{self.name} has {commits[0]} of {floor[0]} acknowledged commits")


class Repository:
    name = "repository"
    counters = 1

    def git(self, data, *words):
        settings = ["user.name=operator", "user.email=operator@localhost", "core.fsync=all", "gc.auto=0",
                    "core.logAllRefUpdates=false", "maintenance.auto=false"]
        return run("git", "-C", data / self.name, *(word for one in settings for word in ("-c", one)), *words)

    def create(self, data):
        (data / self.name).mkdir()
        self.git(data, "init", "-q", "--template=")
        self.git(data, "commit", "-q", "--allow-empty", "-m", "first")

    def write(self, data, acknowledged, _generation):
        for lock in (data / self.name).rglob("*.lock"):
            lock.unlink()
        while True:
            (data / self.name / f"file{random.randrange(3)}").write_text(str(time.time_ns()))
            self.git(data, "add", ".")
            self.git(data, "commit", "-qm", "next")
            commits = int(self.git(data, "rev-list", "--count", "HEAD"))
            # git does not sync the rename of a reference.
            sync_directory(data / self.name / ".git/refs/heads")
            acknowledged[0] = commits
            if commits % 4 == 0:
                # This deletes old files once a new one has their data.
                self.git(data, "repack", "-adq")
            yield 0.5

    def check(self, data, floor, _generation):
        self.git(data, "fsck")
        commits = int(self.git(data, "rev-list", "--count", "HEAD"))
        require(commits >= floor[0], f"the repository has {commits} of {floor[0]} acknowledged commits")


def content(generation, size=None):
    """Returns the bytes of a generation. Some are too large for the journal."""
    generator = random.Random(generation)
    size = size or generator.choice([100, 100, 20_000, 20_000, 300_000, 300_000, 1_300_000, 2_400_000])
    return generation.to_bytes(8, "little") + generator.randbytes(size - 8)


def generation_of(what, found, size=None):
    generation = int.from_bytes(found[:8], "little")
    require(found == content(generation, size), f"{what} has {len(found)} bytes that nobody wrote")
    return generation


@contextlib.contextmanager
def synced_and_open(path, data):
    """Writes and syncs a file, and leaves it open, so that `close` adds no wait of its own.

    Another process holds the descriptor, since each command that this one starts would flush it."""
    def hold():
        try:
            with open(path, "wb", buffering=0) as file:
                Model.write_all(file, data, 0)
                theirs.send(None)
                theirs.recv()
        except OSError as error:
            theirs.send(error)

    context = multiprocessing.get_context("fork")
    ours, theirs = context.Pipe()
    process = context.Process(target=hold)
    process.start()
    require(ours.poll(PATIENCE), f"the fsync of {path.name} hangs")
    error = ours.recv()
    require(error is None, f"{path.name} cannot be written and synced: {error}")

    yield
    ours.send(None)
    process.join(PATIENCE)
    require(process.exitcode == 0 and not ours.poll(), f"the close of {path.name} hangs or fails")


class Model:
    """Writes files in the ways that programs do. Every byte follows from a generation number."""

    name = "model"
    SLOTS = 4
    PAGES = 600
    ENTRY = 40_000
    # The offsets of the counters.
    DOCUMENTS, OVERWRITTEN, NEW, LOG, IMAGE = 0, SLOTS, 2 * SLOTS, 3 * SLOTS, 3 * SLOTS + 1
    counters = IMAGE + PAGES
    # A new file is deleted this many generations later.
    LIFETIME = 6 * SLOTS

    def create(self, data):
        (data / "model/new").mkdir(parents=True)
        for slot in range(self.SLOTS):
            for name in ("document", "unsynced", "overwritten"):
                (data / f"model/{name}{slot}").write_bytes(content(0, 1_200_000 if name == "overwritten" else None))
        (data / "model/log").touch()
        (data / "model/image").write_bytes(content(0, PAGE) * self.PAGES)

    def write(self, data, acknowledged, latest):
        folder = data / self.name
        with open(folder / "log", "r+b", buffering=0) as log, open(folder / "image", "r+b", buffering=0) as image:
            while True:
                generation = latest.value = latest.value + 1
                slot = generation // 6 % self.SLOTS
                match generation % 6:
                    case 0:
                        self.save(folder / "temporary", content(generation))
                        (folder / "temporary").rename(folder / f"document{slot}")
                        sync_directory(folder)
                        acknowledged[self.DOCUMENTS + slot] = generation
                    case 1:
                        for other in range(self.SLOTS):
                            (folder / "temporary").write_bytes(content(generation, 100))
                            (folder / "temporary").rename(folder / f"unsynced{other}")
                    case 2:
                        entries = acknowledged[self.LOG]
                        self.write_all(log, content(entries, self.ENTRY), entries * self.ENTRY)
                        acknowledged[self.LOG] = entries + 1
                    case 3:
                        page = generation * 37 % self.PAGES
                        self.write_all(image, content(generation, PAGE), page * PAGE)
                        acknowledged[self.IMAGE + page] = generation
                    case 4:
                        for old in (folder / "new").iterdir():
                            if int(old.name) <= generation - self.LIFETIME:
                                old.unlink()
                        self.save(folder / f"new/{generation}", content(generation))
                        sync_directory(folder / "new")
                        acknowledged[self.NEW + slot] = generation
                    case 5:
                        with open(folder / f"overwritten{slot}", "r+b", buffering=0) as file:
                            self.write_all(file, content(generation, 1_200_000), 0)
                        acknowledged[self.OVERWRITTEN + slot] = generation
                yield 0.05

    @staticmethod
    def write_all(file, data, offset):
        if os.pwrite(file.fileno(), data, offset) < len(data):
            raise OSError("short write")
        os.fsync(file.fileno())

    def save(self, path, data):
        with open(path, "wb", buffering=0) as file:
            self.write_all(file, data, 0)

    def check(self, data, floor, latest):
        folder = data / self.name

        def require_since(what, found, counter):
            require(found >= floor[counter], f"{what} has generation {found}, but {floor[counter]} was acknowledged")

        for slot in range(self.SLOTS):
            name = f"document{slot}"
            require_since(name, generation_of(name, (folder / name).read_bytes()), self.DOCUMENTS + slot)
            unsynced = (folder / f"unsynced{slot}").read_bytes()
            require(unsynced, "a file that was replaced by rename is empty")
            generation_of(f"unsynced{slot}", unsynced, None if unsynced == content(0) else 100)
            self.check_overwritten(folder / f"overwritten{slot}", floor[self.OVERWRITTEN + slot], latest)
            new = floor[self.NEW + slot]
            if new > max(latest - self.LIFETIME, 0):
                path = folder / f"new/{new}"
                require(path.exists() and path.read_bytes() == content(new), f"the acknowledged new/{new} is lost")
        log = (folder / "log").read_bytes()
        for entry in range(floor[self.LOG]):
            is_intact = log[entry * self.ENTRY:][:self.ENTRY] == content(entry, self.ENTRY)
            require(is_intact, f"the log has lost its acknowledged entry {entry} of {floor[self.LOG]}")
        image = (folder / "image").read_bytes()
        for page in range(self.PAGES):
            what = f"page {page} of the image"
            require_since(what, generation_of(what, image[page * PAGE:(page + 1) * PAGE], PAGE), self.IMAGE + page)

    def check_overwritten(self, path, floor, latest):
        """An overwrite in place is not atomic, so each page may be of any generation from `floor` on."""
        found = path.read_bytes()
        require(len(found) == 1_200_000, f"{path.name} has {len(found)} bytes")
        pending = set(range(0, len(found), PAGE))
        later = [number for number in range(latest, floor, -1) if number % 6 == 5]
        for generation in [floor, *later]:
            if pending:
                expected = content(generation, len(found))
                pending = {at for at in pending if found[at:at + PAGE] != expected[at:at + PAGE]}
        require(not pending, f"{path.name} has {len(pending)} pages that are older than the acknowledged generation {floor}")


class Builder:
    """Moves files and folders across the ignore rules in `RULES`, whichever of them the volume has."""

    name = "builder"
    RULES = ("*.part", "scratch/")
    # The offsets of the counters, each of which holds the newest acknowledged generation of its kind.
    RENAMED, MOVED, LINKED = range(3)
    counters = 3
    SIZE = 30_000
    TREE = ("top", "sub/one", "sub/two")
    # A tree is moved back into `scratch` this many generations later.
    LIFETIME = 40

    def create(self, data):
        (data / self.name / "trees").mkdir(parents=True)
        for name in ("renamed", "linked"):
            (data / self.name / name).write_bytes(content(0, self.SIZE))

    def save(self, path, generation):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        with open(path, "wb", buffering=0) as file:
            Model.write_all(file, content(generation, self.SIZE), 0)

    def write(self, data, acknowledged, latest):
        folder = data / self.name
        scratch = folder / "scratch"
        while True:
            generation = latest.value
            self.save(folder / "download.part", generation)
            (folder / "download.part").rename(folder / "renamed")
            sync_directory(folder)
            acknowledged[self.RENAMED] = generation
            yield 0.2

            self.move_trees(folder, generation)
            acknowledged[self.MOVED] = generation
            yield 0.2

            # The file keeps its ignored name, and the previous one is left with no other.
            self.save(scratch / f"linked{generation % 2}", generation)
            (folder / "link").unlink(missing_ok=True)
            (folder / "link").hardlink_to(scratch / f"linked{generation % 2}")
            (folder / "link").rename(folder / "linked")
            sync_directory(folder)
            acknowledged[self.LINKED] = generation
            yield 0.2

    def move_trees(self, folder, generation):
        work = folder / "scratch/work"
        if work.exists():
            shutil.rmtree(work)
        for name in self.TREE:
            self.save(work / "new" / name, generation)
        for old in (folder / "trees").iterdir():
            if int(old.name.partition("-")[0]) <= generation - self.LIFETIME:
                old.rename(work / old.name)
        (work / "new").rename(folder / f"trees/{generation}-{time.time_ns()}")
        sync_directory(folder / "trees")

    def check(self, data, floor, latest):
        folder = data / self.name
        for name, counter in (("renamed", self.RENAMED), ("linked", self.LINKED)):
            found = generation_of(name, (folder / name).read_bytes(), self.SIZE)
            require(found >= floor[counter], f"{name} has generation {found}, but {floor[counter]} was acknowledged")

        moved = floor[self.MOVED]
        if moved > max(latest - self.LIFETIME, 0):
            def is_whole(tree):
                paths = [tree / name for name in self.TREE]
                return all(path.exists() and path.read_bytes() == content(moved, self.SIZE) for path in paths)

            require(any(map(is_whole, (folder / "trees").glob(f"{moved}-*"))), f"the acknowledged tree {moved} is lost")


PROGRAMS = [Database("delete"), Database("wal"), Repository(), Builder(), Model()]


def check(data, promises):
    """Checks a copy of the data. Every file must be readable, whether or not it was acknowledged."""
    try:
        for folder, _, names in os.walk(data):
            for name in names:
                with open(os.path.join(folder, name), "rb") as file:
                    file.read()
        for program, floor in zip(PROGRAMS, promises["floors"], strict=True):
            program.check(data, floor, promises["latest"])
    except OSError as error:
        raise Violation(f"a file cannot be read: {error}") from None


class Writers:
    """Runs each program in a process of its own, and restarts it after an error."""

    def __init__(self, data, slowdown=1):
        self.data = data
        self.slowdown = slowdown
        self.counters = [multiprocessing.RawArray("q", program.counters) for program in PROGRAMS]
        self.latest = multiprocessing.RawValue("q", 0)
        self.is_paused = multiprocessing.RawValue("b", False)
        # For each program, its completed steps, and whether it waits between two of them.
        self.steps = multiprocessing.RawArray("q", len(PROGRAMS))
        self.resting = multiprocessing.RawArray("b", len(PROGRAMS))
        self.processes = []

    def work(self, number):
        os.setsid()
        while True:
            with contextlib.suppress(OSError, sqlite3.Error, Violation):
                for pause in PROGRAMS[number].write(self.data, self.counters[number], self.latest):
                    self.steps[number] += 1
                    self.rest(number, pause * self.slowdown)
            self.rest(number, 0.3)

    def rest(self, number, seconds):
        self.resting[number] = True
        time.sleep(seconds)
        while self.is_paused.value:
            time.sleep(0.05)
        self.resting[number] = False

    def start(self):
        self.is_paused.value = False
        context = multiprocessing.get_context("fork")
        self.processes = [context.Process(target=self.work, args=[number]) for number in range(len(PROGRAMS))]
        for process in self.processes:
            process.start()

    @contextlib.contextmanager
    def paused(self):
        """Keeps the programs from piling up history while something else is checked."""
        before = self.is_paused.value
        self.is_paused.value = True
        yield
        self.is_paused.value = before

    def advance(self, steps, observe=lambda: None):
        """Lets the programs make some more steps, unless a fault holds them up."""
        goal = sum(self.steps) + steps
        deadline = time.monotonic() + 3
        while sum(self.steps) < goal and time.monotonic() < deadline:
            time.sleep(0.05)
            observe()

    def stop(self):
        """Stops the programs where they are. Their files stay open."""
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGSTOP)

    def kill(self):
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.kill()
            process.join()

    def floors(self):
        return [list(counters) for counters in self.counters]

    def promises(self, floors):
        """Call this after the state was saved, since the programs may have deleted files since `floors`."""
        return {"floors": floors, "latest": self.latest.value}

    def reset(self, floors):
        for counters, floor in zip(self.counters, floors, strict=True):
            counters[:] = floor
