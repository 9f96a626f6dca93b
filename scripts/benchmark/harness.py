"""Runs commands, measures what a piece of work costs, and prints rounds as a table."""

import argparse
import json
import mmap
import os
import resource
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

MIB = 1 << 20
# How long a command may take before the run fails, in seconds.
PATIENCE = 4 * 3600
# Figures by unit. The first one is compared between the systems.
Sample = dict[str, float]
# The processes of `run`.
commands: set[int] = set()


def run(*words: str | Path, **variables: str) -> str:
    with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
                          text=True, env=os.environ | variables) as process:
        commands.add(process.pid)
        try:
            output, errors = process.communicate(timeout=PATIENCE)
        finally:
            commands.remove(process.pid)
            process.kill()
    if process.returncode:
        sys.exit(f"{' '.join(map(str, words[:3]))} failed: {output}{errors}")
    return output


def positive(text: str) -> int:
    if not text.isdigit() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is not a whole number above 0")
    return int(text)


def directory(text: str) -> Path:
    if not Path(text).is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a directory")
    return Path(text).resolve()


def wait_for(condition: Callable[[], bool], seconds: float = 600, interval: float = 0.05) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            sys.exit("timed out")
        time.sleep(interval)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def in_turns(names: Sequence[str], rounds: int) -> Iterator[str]:
    """Yields each name once a round. Each round begins with another."""
    for number in range(rounds):
        first = number % len(names)
        yield from [*names[first:], *names[:first]]


def status_fields(pid: int) -> list[str]:
    """Returns the fields of proc_pid_stat(5) from the third on."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def with_descendants(pid: int) -> list[int]:
    children: dict[int, list[int]] = defaultdict(list)
    for other in map(int, filter(str.isdigit, os.listdir("/proc"))):
        # A process may end at any time.
        with suppress(OSError):
            children[int(status_fields(other)[1])].append(other)

    def below(parent: int) -> list[int]:
        return [parent, *(one for child in children[parent] for one in below(child))]

    return below(pid)


def cpu_seconds(pid: int) -> float:
    return sum(map(int, status_fields(pid)[11:13])) / os.sysconf("SC_CLK_TCK")


def peak_mib(pid: int) -> float:
    """Returns 0 for a process that has exited."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) / 1024
    return 0


@contextmanager
def watching_commands(peaks: dict[int, float]) -> Iterator[None]:
    """Samples the peak memory of the commands. `wait4` would report at least this process's own."""
    stop = threading.Event()

    def watch() -> None:
        while not stop.wait(0.05):
            for pid in commands.copy():
                peaks[pid] = max(peaks.get(pid, 0), peak_mib(pid))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
    finally:
        stop.set()
        watcher.join()


def measure(
    work: Callable[[], object],
    daemons: Callable[[], list[int]] = list,
    take_traffic: Callable[[], Counter[str]] | None = None,
) -> Sample:
    """Returns the time of `work`, the CPU time of its commands and the daemons, the memory of the largest of those
    processes, and the traffic while the clock ran."""

    def cpu_so_far() -> float:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        return ended.ru_utime + ended.ru_stime + sum(map(cpu_seconds, daemons()))

    os.sync()
    for pid in daemons():
        # This resets the peak.
        Path(f"/proc/{pid}/clear_refs").write_text("5")
    peaks: dict[int, float] = {}
    with watching_commands(peaks):
        cpu = cpu_so_far()
        if take_traffic:
            take_traffic()
        start = time.monotonic()
        work()
        sample = {"s": time.monotonic() - start}
        traffic = take_traffic() if take_traffic else None
        sample["CPU s"] = cpu_so_far() - cpu
    sample["peak MiB"] = max([*peaks.values(), *map(peak_mib, daemons())], default=0)
    if traffic is not None:
        sample |= {"requests": traffic["requests"], "MiB up": traffic["up"] / MIB, "MiB down": traffic["down"] / MIB}
    return sample


def touch_free_memory(mebibytes: int) -> None:
    """Some hypervisors take a guest's free pages back. Their next use then costs more than the I/O that needs them,
    and a result would depend on how long ago the previous work freed its memory."""
    available = int(Path("/proc/meminfo").read_text().split("MemFree:")[1].split()[0]) << 10
    size = min(mebibytes * MIB, available // 2)
    mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE).close()


def require_download(row: str, sample: Sample, mebibytes: float) -> Sample:
    """Fails a cold row whose data came from a cache, or was fetched before the clock started."""
    if sample["MiB down"] < mebibytes:
        sys.exit(f"{row}: not cold: only {sample['MiB down']:.1f} of {mebibytes:.1f} MiB were downloaded in its time")
    return sample


def number(value: float) -> str:
    return f"{value:,.{0 if value >= 100 or value == int(value) else 1 if value >= 10 else 2}f}"


def with_range(values: Sequence[float]) -> str:
    median = number(statistics.median(values))
    return f"{median} ({number(min(values))} to {number(max(values))})" if len(values) > 1 else median


class Table:
    """The samples of each row and system, by round."""

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.rows: dict[str, dict[str, list[Sample]]] = defaultdict(lambda: defaultdict(list))

    def add(self, row: str, system: str, sample: Sample) -> None:
        self.rows[row][system].append(sample)
        figures = ", ".join(f"{number(value)} {unit}" for unit, value in sample.items())
        print(f"{system}: {row}: {figures}", file=sys.stderr, flush=True)

    def ratio(self, row: str, system: str) -> float:
        """Returns the median of a system's first figure, divided by the peer's. It is 0 without the peer."""

        def median(name: str) -> float:
            return statistics.median([next(iter(sample.values())) for sample in self.rows[row].get(name, [])] or [0])

        return median(system) / median(self.peer) if median(self.peer) else 0

    def lines(self) -> Iterator[str]:
        yield f"| work | system | median (range) | of {self.peer}'s | other medians |"
        yield "|---|---|---:|---:|---|"
        for row, systems in self.rows.items():
            for system, samples in systems.items():
                unit, *others = samples[0]
                values = [sample[unit] for sample in samples]
                ratio = f"{self.ratio(row, system):.2f}" if self.peer in systems else ""
                medians = [f"{number(statistics.median(one[name] for one in samples))} {name}" for name in others]
                yield f"| {row} | {system} | {with_range(values)} {unit} | {ratio} | {', '.join(medians)} |"

    def report(self, json_file: Path | None) -> None:
        print("", *self.lines(), sep="\n", flush=True)
        if json_file:
            json_file.write_text(json.dumps(self.rows, indent=1) + "\n")
