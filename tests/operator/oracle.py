"""Recovers the volume from a copy of its backends, on another machine."""

import dataclasses
import json
import os
import shutil
import signal
from pathlib import Path

import programs
from machine import Machine
from stores import Store
from system import Violation, attempt, isolated, run


def drill(site, floors, first, others_late):
    """Copies the backends at one moment, and checks a recovery from them."""
    copy = site.work / "drill"
    copy.mkdir()
    daemon = site.machine.pid()
    os.kill(daemon, signal.SIGSTOP)
    try:
        await_stopped(daemon)
        for store in site.stores:
            store.freeze(True)
            if store.server:
                await_stopped(store.server.pid)
        run("rsync", "-a", "--exclude=/*/filler", f"{site.disks}/", copy / "disks")
        promises = site.writers.promises(floors)
    finally:
        for store in site.stores:
            store.freeze(False)
        os.kill(daemon, signal.SIGCONT)
    stores = [dataclasses.asdict(store) for store in site.stores]
    task = {"config": site.config, "stores": stores, "first": first.name, "late": others_late, "promises": promises}
    (copy / "task.json").write_text(json.dumps(task))
    with site.writers.paused():
        done = attempt(*isolated(site.machine.binary, "--drill", copy))
    if done.returncode != 0:
        late = ", the others late" if others_late else ""
        raise Violation(f"the state was ok, but a recovery from {first.name}{late} fails: {done.stdout}{done.stderr}")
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
    machine = Machine(cairn, copy, task["config"])
    machine.recover(first)
    for store in late:
        store.connect()
    machine.mount()
    programs.check(machine.data, task["promises"])
