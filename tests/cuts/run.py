#!/usr/bin/env python3
"""Takes backups, snapshots and restore points of a busy volume, and lets the programs that wrote
it judge each one. Then measures the longest pause of a writer at a cut. Needs root."""

import argparse
import contextlib
import glob
import itertools
import json
import multiprocessing
import os
import random
import shutil
import sqlite3
import subprocess
import tempfile
import time
from pathlib import Path

POSTGRES = Path(max(glob.glob("/usr/lib/postgresql/*/bin")))
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
# The journal mode, and the rows that a transaction changes.
DATABASES = [("delete", 2), ("delete", 600), ("wal", 2), ("wal", 600)]
ROWS = 2000
TRANSFER = f"""\\set a random(1, {ROWS})
\\set b random(1, {ROWS})
BEGIN;
UPDATE accounts SET balance = balance + 7 WHERE id = :a;
UPDATE accounts SET balance = balance - 7 WHERE id = :b;
END;
"""


def run(*words, **options):
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False, **options)
    if done.returncode != 0:
        raise RuntimeError(f"{words} exited with {done.returncode}: {done.stdout[-500:]}{done.stderr[-500:]}")
    return done.stdout


@contextlib.contextmanager
def mounted(cairn, work, *settings):
    volume, mount = work / "volume", work / "mnt"
    mount.mkdir(parents=True)
    run(cairn, "init", "--volume", volume, "--backend", f"file://{work}/backend?domain=b", "--policy", "min=2,target=2")
    if settings:
        run(cairn, "config", "set", *settings, "--volume", volume)
    run(cairn, "mount", mount, "--volume", volume, "-o", "allow_other")
    try:
        yield mount
    finally:
        run(cairn, "umount", "--force", "--timeout", "0", mount)


def git(repository, *words):
    return run("git", "-C", repository, "-c", "user.name=soak", "-c", "user.email=soak@localhost",
               "-c", "core.fsync=all", "-c", "gc.auto=0", *words)


def commit_forever(repository):
    for number in itertools.count(1):
        (repository / f"file{random.randrange(5)}").write_text(str(time.time_ns()))
        git(repository, "add", ".")
        git(repository, "commit", "-qm", "next")
        if number % 20 == 0:
            # Otherwise each round would copy more loose objects than the last.
            git(repository, "repack", "-adq")
        time.sleep(0.5)


def transfer_forever(path, rows):
    database = sqlite3.connect(path)
    # A small cache makes a large transaction write before it commits.
    database.executescript("pragma cache_size=10; pragma wal_autocheckpoint=50")
    while True:
        for amount in [7, -7] * (rows // 2):
            database.execute("update accounts set balance = balance + ? where id = ?", (amount, random.randrange(ROWS)))
        database.commit()
        time.sleep(0.05)


def save_forever(directory):
    while True:
        with open(directory / "temporary", "w") as file:
            file.write(f"version {time.time_ns()}\n")
            file.flush()
            os.fsync(file.fileno())
        os.rename(directory / "temporary", directory / f"document{random.randrange(10)}")
        time.sleep(0.01)


def start_writers(data, sockets, stack):
    git(data, "init", "-q", "--template=", "repository")
    git(data / "repository", "commit", "-q", "--allow-empty", "-m", "first")
    (data / "documents").mkdir()
    for number in range(10):
        (data / f"documents/document{number}").write_text("version 0\n")
    writers = [(commit_forever, [data / "repository"]), (save_forever, [data / "documents"])]
    for mode, rows in DATABASES:
        path = data / f"{mode}-{rows}.db"
        with contextlib.closing(sqlite3.connect(path)) as database:
            database.executescript(f"""pragma journal_mode={mode};
                create table accounts(id integer primary key, balance, padding);
                create index by_balance on accounts(balance)""")
            database.executemany("insert into accounts values(?, 0, randomblob(300))", [(n,) for n in range(ROWS)])
            database.commit()
        writers.append((transfer_forever, [path, rows]))

    for directory in [data / "postgres", sockets]:
        directory.mkdir(mode=0o700)
        shutil.chown(directory, "postgres", "postgres")
    run(*AS_POSTGRES, POSTGRES / "initdb", "-k", "--wal-segsize=1", "--no-sync", "-D", data / "postgres")
    options = f"-k {sockets} -h '' -c max_wal_size=4MB -c min_wal_size=2MB -c shared_buffers=1MB"
    control = [*AS_POSTGRES, POSTGRES / "pg_ctl", "-D", data / "postgres"]
    run(*control, "-o", options, "-l", sockets / "log", "-w", "start")
    stack.callback(run, *control, "-m", "immediate", "stop")
    run(*AS_POSTGRES, POSTGRES / "psql", "-h", sockets, "-c", f"""create extension amcheck;
        create table accounts as select id, 0 as balance, repeat('x', 300) from generate_series(1, {ROWS}) id;
        create index by_id on accounts(id)""")
    # The templates never change, and are two thirds of the files.
    for name in ["template0", "template1"]:
        run(*AS_POSTGRES, POSTGRES / "psql", "-h", sockets,
            "-c", f"alter database {name} is_template false", "-c", f"drop database {name}")
    (sockets / "transfer.sql").write_text(TRANSFER)
    clients = subprocess.Popen([*AS_POSTGRES, POSTGRES / "pgbench", "-h", sockets, "-n", "-R", "50", "-T", "1000000",
                                "-f", sockets / "transfer.sql"], stdout=subprocess.DEVNULL)
    stack.callback(lambda: (clients.terminate(), clients.wait()))
    processes = [multiprocessing.Process(target=target, args=arguments) for target, arguments in writers]
    for process in processes:
        process.start()
        stack.callback(lambda process=process: (process.terminate(), process.join()))
    return lambda: clients.poll() is None and all(process.is_alive() for process in processes)


def check(copy):
    git(copy / "repository", "fsck")
    git(copy / "repository", "status")
    for number in range(10):
        text = (copy / f"documents/document{number}").read_text()
        assert text.startswith("version ") and text.endswith("\n"), (number, text)
    for mode, rows in DATABASES:
        with contextlib.closing(sqlite3.connect(copy / f"{mode}-{rows}.db")) as database:
            found = [database.execute(query).fetchall() for query in
                     ["pragma integrity_check", "select count(*), sum(balance) from accounts not indexed"]]
        assert found == [[("ok",)], [(ROWS, 0)]], (mode, rows, found)
    (copy / "postgres/postmaster.pid").unlink()
    query = ("select count(*) || '/' || sum(balance) || '/' || (select count(*) from verify_heapam('accounts')) as found, "
             "bt_index_check('by_id', true) from accounts\n")
    found = run(*AS_POSTGRES, POSTGRES / "postgres", "--single", "-F", "-D", copy / "postgres", "postgres", input=query)
    assert f'found = "{ROWS}/0/0"' in found, found


def busy_volume(cairn, work, count):
    with mounted(cairn, work) as mount, contextlib.ExitStack() as stack:
        data, copy, target = mount / "data", work / "copy", work / "target"
        data.mkdir()
        are_writing = start_writers(data, work / "sockets", stack)
        run(cairn, "schedule", "add", "point", "snapshot", "--every", "1d", "--at", "03:00", "--keep-last", "3", mount)

        def backup():
            run(cairn, "backup", "create", data, "--to", target)
            run(cairn, "backup", "prune", "--from", target, "--keep-last", "1")
            run(cairn, "backup", "restore", "--from", target, "--to", copy)

        def snapshot():
            run(cairn, "snapshot", "create", "now", "--path", data)
            run("cp", "-aT", mount / ".snapshots/now", copy)
            run(cairn, "snapshot", "rm", "now", "--volume", mount)

        def restore_point():
            name = json.loads(run(cairn, "--json", "schedule", "run", "point", mount))["detail"]
            run(cairn, "restore", data, "--at", name, "--to", copy)

        damaged = 0
        for number in range(1, count + 1):
            for take in [backup, snapshot, restore_point]:
                take()
                try:
                    check(copy)
                except (AssertionError, OSError, RuntimeError, sqlite3.Error) as error:
                    damaged += 1
                    print(f"DAMAGED: {take.__name__} {number}: {error}", flush=True)
                shutil.rmtree(copy)
            assert are_writing(), "a writer has stopped"
            if number % 10 == 0 or number == count:
                print(f"{number} backups, snapshots and restore points each: {damaged} damaged", flush=True)
        return damaged


def longest_write(file, size, until):
    longest = 0
    while not until():
        start = time.monotonic()
        os.pwrite(file, b"x" * 4096, random.randrange(size // 4096) * 4096)
        longest = max(longest, time.monotonic() - start)
        time.sleep(0.001)
    return longest * 1000


def pause(cairn, work, files, mib):
    # The periodic commit pauses a writer too, and is not what this measures.
    settings = ["commit.interval_s=1h", "commit.replicate_open_s=1d", "restore_points.interval_s=0"]
    with mounted(cairn, work, *settings) as mount:
        for number in range(files):
            (mount / str(number // 1000)).mkdir(exist_ok=True)
            os.mknod(mount / str(number // 1000) / str(number))
        with open(mount / "image", "wb", buffering=0) as image:
            # Backwards, so that nothing is hashed behind the writer.
            for offset in reversed(range(mib)):
                os.pwrite(image.fileno(), os.urandom(1 << 20), offset << 20)
            end = time.monotonic() + 5
            before = longest_write(image.fileno(), mib << 20, lambda: time.monotonic() > end)
            with subprocess.Popen([cairn, "snapshot", "create", "--path", mount], stdout=subprocess.DEVNULL) as cut:
                during = longest_write(image.fileno(), mib << 20, lambda: cut.poll() is not None)
            assert cut.returncode == 0
            os.unlink(mount / "image")
    print(f"{mib} MiB unsealed, {files} files: longest write {during:.0f} ms at a cut, {before:.0f} ms before it")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cairn")
    parser.add_argument("count", type=int, nargs="?", default=200, help="cuts of each kind")
    parser.add_argument("mib", type=int, nargs="?", default=1024, help="unsealed data at the measured cut; 0 skips it")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="cairn-cuts.", dir=os.environ.get("TMPDIR", "/var/tmp")) as scratch:
        os.chmod(scratch, 0o755)
        os.chdir(scratch)
        damaged = busy_volume(options.cairn, Path(scratch, "busy"), options.count) if options.count else 0
        for files in [10_000, 100_000] if options.mib else []:
            pause(options.cairn, Path(scratch, f"pause-{files}"), files, options.mib)
    raise SystemExit(1 if damaged else 0)


if __name__ == "__main__":
    main()
