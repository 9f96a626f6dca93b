"""Recovers the volume from a copy of its backends, on another machine."""

import dataclasses
import hashlib
import json
import os
import shutil
import signal
from pathlib import Path

import programs
from machine import Machine
from stores import Store
from system import Violation, attempt, isolated, require, run

EXAMPLES = Path(__file__).parents[2] / "examples"


def drill(site, floors, first, others_late):
    """Copies the backends at one moment, and checks a recovery from them."""
    late = ", the others late" if others_late else ""
    task = {"first": first.name, "late": others_late}
    recover_elsewhere(site, site.stores, floors, task, f"the state was ok, but a recovery from {first.name}{late} fails")


def drill_alone(site, floors, store):
    """Copies one backend that was whole, and checks that it recovers to one moment by itself."""
    task = {"first": store.name, "alone": True}
    recover_elsewhere(site, [store], floors, task, f"{store.name} was whole, but a recovery from it alone fails")


def drill_without_host(site, floors, first):
    """Copies only the backends on other hosts, and checks that their newest state has every acknowledged byte."""
    stores = [store for store in site.stores if store.is_elsewhere]
    task = {"first": first.name, "without_host": True}
    recover_elsewhere(site, stores, floors, task, "the state was ok, but the loss of this host loses data")


def drill_synced(site, floors, first, path, data):
    """Like `drill`, for a file whose `fsync` has just returned, whatever the state is."""
    task = {"first": first.name, "synced": {path.name: hashlib.sha256(data).hexdigest()}}
    recover_elsewhere(site, site.stores, floors, task, "an fsync succeeded while its upload advanced, but a recovery fails")


def recover_elsewhere(site, stores, floors, task, failure):
    task = {"late": False, "alone": False, "without_host": False, "synced": {}, "has_damage": site.has_destroyed_data, **task}
    copy = site.work / "drill"
    (copy / "disks").mkdir(parents=True)
    daemon = site.machine.pid()
    os.kill(daemon, signal.SIGSTOP)
    try:
        await_stopped(daemon)
        for store in stores:
            store.freeze(True)
            if store.server:
                await_stopped(store.server.pid)
        run("rsync", "-a", "--exclude=/*/filler", *(store.disk for store in stores), copy / "disks")
        promises = site.writers.promises(floors)
    finally:
        for store in stores:
            store.freeze(False)
        os.kill(daemon, signal.SIGCONT)
    task = {**task, "config": site.config, "stores": list(map(dataclasses.asdict, stores)), "promises": promises,
            "python": site.rescue_python}
    (copy / "task.json").write_text(json.dumps(task))
    with site.writers.paused():
        done = attempt(*isolated(site.machine.binary, "--drill", copy))
    if done.returncode != 0:
        raise Violation(f"{failure}: {done.stdout}{done.stderr}")
    shutil.rmtree(copy)


def await_stopped(pid):
    """A thread finishes its system call before it stops."""
    def is_running(task):
        try:
            return (task / "stat").read_text().rpartition(") ")[2][0] not in "TZ"
        except OSError:
            return False

    # A thread that waits for its own mount cannot stop, and writes nothing.
    for _ in range(200):
        if not any(map(is_running, Path(f"/proc/{pid}/task").iterdir())):
            return
        run("sleep", "0.01")


def recover_copy(cairn, copy):
    """The drill's own process. The copies take the place of the backends, at the same paths and ports."""
    task = json.loads((copy / "task.json").read_text())
    stores = [Store(**fields) for fields in task["stores"]]
    run("mount", "--bind", copy / "disks", stores[0].disks)
    first = next(store for store in stores if store.name == task["first"])
    late = [store for store in stores if task["late"] and store is not first]
    for store in stores:
        if store not in late:
            store.connect()
        elif store.data.exists():
            store.disconnect()
    if task["python"] and not late:
        check_without_cairn(copy, stores, task)

    machine = Machine(cairn, copy, task["config"])
    if task["alone"]:
        check_alone(machine, first, task["promises"])
        return
    machine.recover(first, may_mix=task["late"] or machine.queues_in_outage(), awaits_backends=bool(late))
    if task["without_host"]:
        check_read_only(machine, task["promises"])
        return

    for store in late:
        store.connect()
    machine.mount()
    programs.check(machine.data, task["promises"])
    for name, digest in task["synced"].items():
        require(attempt("sha256sum", machine.mountpoint / name).stdout.startswith(digest), f"the synced {name} is lost")


def check_alone(machine, store, promises):
    # Release 95125673 has only the newest state to offer.
    has_option = "--whole" in run(machine.binary, "recover", "--help")
    machine.recover(store, options=["--whole"] * has_option)
    check_read_only(machine, promises)


def check_read_only(machine, promises):
    machine.cairn("mount", machine.mountpoint, "--read-only")
    # SQLite writes while it checks a database.
    copy = machine.mountpoint.with_name("copy")
    run("cp", "-a", machine.data, copy)
    programs.check(copy, promises)


def plain_copy(store, copy, task):
    """Returns a directory with the objects of a backend, decrypted and decompressed."""
    folder = store.data / "cairn"
    if store.kind == "s3":
        folder = copy / f"{store.name}.objects"
        run("rclone", "copy", store.rclone_path(), folder)
    if not any(folder.glob("packs/**/*.zst*")):
        return folder

    identity = ["--identity", task["config"]["identity"]] if task["config"]["encrypt"] else []
    done = attempt(task["python"], EXAMPLES / "decrypt_backend.py", folder, copy / f"{store.name}.plain", *identity)
    # A repair stores the blocks again, and can leave the damaged pack. The script then names it and exits with 6.
    expected = (0, 6) if task["has_damage"] else (0,)
    require(done.returncode in expected, f"decrypt_backend.py exits with {done.returncode}: {done.stderr}")
    return copy / f"{store.name}.plain"


def check_without_cairn(copy, stores, task):
    """The scripts in `examples` must return what a recovery must."""
    folders = [plain_copy(store, copy, task) for store in stores]
    folders = [folder for folder in folders if (folder / "names").exists()]
    done = attempt(task["python"], EXAMPLES / "read_backend.py", *folders, "--into", copy / "rescued", *["--whole"] * task["alone"])
    # The programs go on writing, so the newest state may name data that no backend has yet.
    require(done.returncode in (0, 6), f"read_backend.py exits with {done.returncode}: {done.stderr}")
    try:
        programs.check(copy / "rescued/data", task["promises"])
    except Violation as violation:
        raise Violation(f"read_backend.py: {violation}: {done.stderr}") from None
