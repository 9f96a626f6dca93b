"""Times a cluster's node that forwards its writes, beside the leader and beside JuiceFS.

Each system gets a new etcd and a new MinIO on loopback. MinIO is behind a proxy that counts the
traffic. Cairn runs two nodes with `writes=forward`, whose CPU times are added. `cairn` works on the
one that does not lead. `cairn-plain` is a leader without the option.
"""

import argparse
import json
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from .harness import Table, directory, free_port, in_turns, positive, run, wait_for
from .mounts import JuiceFS, Rows, System, commit_rows, large_file, make_inputs
from .s3 import Link, minio, set_credentials

SYSTEMS = ["cairn", "cairn-leader", "juicefs", "cairn-plain"]
ROWS = ["small", "clone", "commits", "large"]


@contextmanager
def etcd(home: Path) -> Iterator[str]:
    """Yields the URL of a cluster in a new server."""
    address = f"127.0.0.1:{free_port()}"
    words = ["etcd", f"--data-dir={home}/etcd", f"--listen-peer-urls=http://127.0.0.1:{free_port()}"]
    words += [f"--{kind}-client-urls=http://{address}" for kind in ("listen", "advertise")]
    log = home / "etcd.log"
    with log.open("w") as out, subprocess.Popen(words, stdout=out, stderr=out) as server:
        try:
            wait_for(lambda: "ready to serve client requests" in log.read_text())
            yield f"etcd://{address}/bench"
        finally:
            server.kill()


class Node(System):
    """One of two nodes on a bucket."""

    other: "Node"

    def __init__(self, home: Path, link: Link, program: str, cluster: str, forwards: bool) -> None:
        home.mkdir()
        super().__init__(home, link, program, "")
        self.backend = f"--backend=s3://bench/cairn?endpoint={link.url}"
        self.options = [f"--cluster={cluster}?node={home.name}", *["-owrites=forward"] * forwards]
        self.options.append("--trust-network")

    def prepare(self, again: bool) -> list[str | Path]:
        return [self.program, "mount", self.root, "--foreground", "--volume", self.cache, self.backend, *self.options]

    def flush(self) -> None:
        """`close` and `fsync` have waited for the bucket."""

    def daemons(self) -> list[int]:
        return super().daemons() + System.daemons(self.other)

    def lose_local_data(self) -> None:
        # A node also reads from the other's cache, so both are replaced.
        for node in self.in_order()[::-1]:
            System.lose_local_data(node)

    def in_order(self) -> list["Node"]:
        return sorted([self, self.other], key=lambda node: node.home)

    def mount(self, again: bool) -> None:
        """Mounts both nodes. The first one leads."""
        leader, follower = self.in_order()
        if not again:
            run(self.program, "init", "--volume", leader.cache, self.backend, "--local-role=cache", "--policy=min=1,target=1")
        System.mount(leader, again)
        wait_for(lambda: leader.states() == ["leader"])
        System.mount(follower, again)
        wait_for(lambda: follower.states() == ["leader", "follower"])

    def states(self) -> list[str]:
        # The exit code is not 0 until there is a leader.
        status = subprocess.run([self.program, "--json", "cluster", "status", self.root], capture_output=True, check=False)
        nodes = json.loads(status.stdout or "{}").get("nodes", [])
        return [node["state"] for node in nodes if node["state"] in ("leader", "follower")]


def git(*words: str | Path) -> None:
    run("git", "-c", "user.name=bench", "-c", "user.email=bench@example.org", *words, GIT_CONFIG_GLOBAL="/dev/null")


def make_repository(inputs: Path) -> None:
    git("init", "--bare", inputs / "repository")
    for words in (["add", "."], ["commit", "-m", "sources"], ["repack", "-ad"]):
        git("-C", inputs / "sources", f"--git-dir={inputs}/repository", "--work-tree=.", *words)


def work(system: System, inputs: Path, options: argparse.Namespace, row: str) -> Rows:
    target = system.root / row
    files = f"{options.source_files:,} source files"
    if row == "small":
        yield f"`cp -a` of {files}", system.measure_write(lambda: run("cp", "-a", inputs / "sources", target))
    elif row == "clone":
        yield f"`git clone` of {files}", system.measure_write(lambda: git("clone", f"file://{inputs}/repository", target))
    elif row == "commits":
        yield f"{options.commits} SQLite commits", system.measure_write(lambda: commit_rows(target, options.commits, "delete"))
    else:
        yield from large_file(system, inputs, options)


def on_new_system(options: argparse.Namespace, inputs: Path, name: str, row: str) -> Rows:
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=options.dir)))
        link = Link(stack.enter_context(minio(home)), options.round_trip_ms / 1000)
        url = stack.enter_context(etcd(home))
        system: System
        if name == "juicefs":
            system = JuiceFS(home, link, name, "")
            system.metadata = url
            stack.callback(system.unmount)
        else:
            leader, follower = (Node(home / node, link, str(options.cairn), url, name != "cairn-plain") for node in "ab")
            leader.other = follower
            follower.other = leader
            stack.callback(leader.unmount)
            stack.callback(follower.unmount)
            system = follower if name == "cairn" else leader
        system.mount(again=False)
        system.warm_up()
        yield from work(system, inputs, options, row)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS[:3], help="default: the first three")
    parser.add_argument("--round-trip-ms", type=float, default=0, help="to MinIO")
    parser.add_argument("--mib", type=positive, default=1024, help="of the large file")
    parser.add_argument("--source-files", type=positive, default=3000)
    parser.add_argument("--source", type=directory, default=Path.home() / ".cargo/registry/src", help="has those files")
    parser.add_argument("--commits", type=positive, default=200, help="with a rollback journal")
    parser.set_defaults(small_files=0)


def programs(options: argparse.Namespace) -> set[str]:
    return {"etcd", "git", "minio"} | {"juicefs"}.intersection(options.systems)


def main(options: argparse.Namespace) -> None:
    set_credentials()
    table = Table("juicefs" if "juicefs" in options.systems else "cairn-leader")
    with tempfile.TemporaryDirectory(dir=options.dir) as inputs:
        make_inputs(Path(inputs), options)
        if "clone" in options.rows:
            make_repository(Path(inputs))
        for row in options.rows:
            for name in in_turns(options.systems, options.rounds):
                for label, sample in on_new_system(options, Path(inputs), name, row):
                    table.add(label, name, sample)
    table.report(options.json)
