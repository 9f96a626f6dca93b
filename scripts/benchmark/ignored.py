"""Times work in an ignored folder beside bindfs and JuiceFS, and what rules cost the other files.

In the rows `tar` and `venv`, Cairn and JuiceFS have MinIO behind a round trip, and bindfs has the bare
disk. The time runs until the command returns. In the row `rules`, Cairn has one directory backend, no
rule matches, and the time runs until the data is in the store.
"""

import argparse
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from . import everyday, mounts
from .harness import Table, directory, in_turns, positive, run
from .mounts import Rows, System
from .s3 import Link, minio, set_credentials

SYSTEMS = ["bindfs", "cairn", "juicefs"]
ROWS = ["tar", "venv", "rules"]
# Equally many of the four kinds of pattern that real files have.
PATTERNS = [form.format(number) for number in range(25) for form in ("*.ext{}", "name{}/", "/top{}", "**/a{}/*.o")]


def mount(stack: ExitStack, system: System) -> None:
    system.mount(again=False)
    stack.callback(system.unmount)
    system.warm_up()


def in_ignored_folder(options: argparse.Namespace, inputs: Path, name: str) -> Rows:
    classes: dict[str, Callable[..., System]] = {"bindfs": everyday.Bindfs, "cairn": mounts.Cairn, "juicefs": mounts.JuiceFS}
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir)))
        link = None if name == "bindfs" else Link(stack.enter_context(minio(home)), options.round_trip_ms / 1000)
        system = classes[name](home, link, str(options.cairn) if name == "cairn" else name, "")
        mount(stack, system)
        if name == "cairn":
            run(options.cairn, "ignore", "add", "work/", "--in", system.root)
        work = system.root / "work"
        work.mkdir()

        if "tar" in options.rows:
            extracted = system.measure(lambda: run("tar", "xf", inputs / "sources.tar", "-C", work))
            yield f"`tar x` of {options.source_files:,} source files", extracted
        if "venv" in options.rows:
            yield "create a venv with pip", system.measure(lambda: run(sys.executable, "-m", "venv", work / "venv"))


def beside_rules(options: argparse.Namespace, inputs: Path, name: str) -> Rows:
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir)))
        system = everyday.Cairn(home, None, str(options.earlier if name == "earlier" else options.cairn), "")
        mount(stack, system)
        if name == "100 rules":
            run(options.cairn, "ignore", "add", *PATTERNS, "--in", system.root)
        extracted = system.measure_write(lambda: run("tar", "xf", inputs / "sources.tar", "-C", system.root))
        yield f"`tar x` of {options.source_files:,} protected files", extracted


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--earlier", type=Path, help="another binary of Cairn, which joins the row `rules`")
    parser.add_argument("--round-trip-ms", type=float, default=30)
    parser.add_argument("--source-files", type=positive, default=3000)
    parser.add_argument("--source", type=directory, default=Path.home() / ".cargo/registry/src", help="has those files")


def programs(options: argparse.Namespace) -> set[str]:
    return set(options.systems) - {"cairn"} | {"minio"}


def main(options: argparse.Namespace) -> None:
    set_credentials()
    with tempfile.TemporaryDirectory(dir=options.dir) as temporary:
        inputs = Path(temporary)
        everyday.make_inputs(inputs, argparse.Namespace(**vars(options) | {"rows": ["tree"], "photos": 0}))

        table = Table(options.systems[0])
        if {"tar", "venv"}.intersection(options.rows):
            for name in in_turns(options.systems, options.rounds):
                for work, sample in in_ignored_folder(options, inputs, name):
                    table.add(work, name, sample)
        if "rules" in options.rows:
            for name in in_turns(["no rule", "100 rules", *["earlier"] * bool(options.earlier)], options.rounds):
                for work, sample in beside_rules(options, inputs, name):
                    table.add(work, name, sample)
    table.report(options.json)
