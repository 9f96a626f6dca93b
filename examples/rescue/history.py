"""The earlier states of a volume: its snapshots, its restore points, and its last whole state."""

import json
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from .postcard import Row, inode_row, record

# The rows of the tables `inodes`, `dentries` and `xattrs`, by their keys.
State = dict[str, dict[tuple[Any, ...], Row]]

ROOT = 1
SNAPSHOTS_DIRECTORY = 1 << 44
TABLES = {b"I": "inodes", b"D": "dentries", b"X": "xattrs"}


class Version(NamedTuple):
    """The value that a row had before its first change after a restore point."""

    point: int
    table: str
    key: tuple[Any, ...]
    row: Row | None


def parse_version(name: bytes, value: bytes) -> Version:
    table = TABLES[name[1:2]]
    ino = int.from_bytes(name[2:10], "big")
    entry = name[10:-9]
    key = (ino,) if table == "inodes" else (ino, entry)

    row: Row | None = None
    if value[0] and table == "inodes":
        row = inode_row(ino, value[1:])
    elif value[0]:
        row = {"ino": record(value[1:]).number()} if table == "dentries" else {"value": value[1:]}
    return Version(int.from_bytes(name[-8:], "big"), table, key, row)


def point_name(point: Row) -> str:
    return f"{point['schedule'] or 'auto'}-{point['number']}"


def time_of(saved: Row) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(saved["created"]["seconds"]))


class History:
    def __init__(self, newest: State) -> None:
        self.newest = newest
        self.volume_rows = {name: row["value"] for (ino, name), row in newest["xattrs"].items() if ino == 0}
        # Newest first.
        self.points: list[Row] = [
            json.loads(value) for name, value in sorted(self.volume_rows.items(), reverse=True) if name.startswith(b"p")
        ]
        self.snapshots: dict[bytes, int] = {
            name: row["ino"]
            for (parent, name), row in newest["dentries"].items()
            if parent == SNAPSHOTS_DIRECTORY and not name.startswith(b".")
        }

    def describe(self) -> list[str]:
        lines = []
        for name, ino in sorted(self.snapshots.items()):
            snapshot = json.loads(self.newest["xattrs"][ino, b"system.cairn.snapshot"]["value"])
            lines.append(f"snapshot       {time_of(snapshot)} {snapshot['files']:12} {name.decode(errors='replace')}")
        for point in reversed(self.points):
            lines.append(f"restore point  {time_of(point)} {point['files']:12} {point_name(point)}")
        return lines

    def at_point(self, point: Row) -> State:
        """A row's value at a point is its first version with that number or a higher one."""
        state = {table: dict(rows) for table, rows in self.newest.items()}
        versions = [parse_version(name, value) for name, value in self.volume_rows.items() if name.startswith(b"v")]
        for version in sorted(versions, key=lambda version: -version.point):
            if version.point < point["number"]:
                break
            if version.row is None:
                state[version.table].pop(version.key, None)
            else:
                state[version.table][version.key] = version.row
        return state

    def named(self, name: bytes) -> tuple[State, int] | None:
        """Returns the rows and the root inode of a snapshot or a restore point."""
        if name in self.snapshots:
            return self.newest, self.snapshots[name]
        point = next((point for point in self.points if point_name(point).encode() == name), None)
        return (self.at_point(point), ROOT) if point else None

    def oldest_whole_mark(self) -> Row | None:
        """Returns the last whole point of the backend that is furthest behind."""
        marked = {mark["backend"]: point for point in reversed(self.points) for mark in point.get("whole_on", ())}
        return min(marked.values(), key=lambda point: point["number"], default=None)

    def may_lack_writes(self) -> bool:
        """A write that was acknowledged without its replicas can be lost without leaving a gap."""
        marked = self.oldest_whole_mark()
        if not marked or b"u" not in self.volume_rows:
            return False
        return bool(marked["created"]["seconds"] <= record(self.volume_rows[b"u"]).number())

    def last_whole_point(self, count_missing: Callable[[State], int]) -> Row | None:
        """Returns the newest point that lacks the fewest files.

        Damage to an old file must not make a much older point win, so none before a marked one is taken."""
        marked = self.oldest_whole_mark()
        missing = []
        for point in self.points:
            if (point["number"] < marked["number"]) if marked else (point["files"] == 0):
                continue
            count = count_missing(self.at_point(point))
            if count == 0:
                return point
            missing.append((count, point))
        return min(missing, key=lambda pair: pair[0])[1] if marked else None
