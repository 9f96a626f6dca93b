"""Reads a volume from directory backends, or ones of archives, without Cairn.

usage: read_backend.py BACKEND... [--volume UUID] [--at NAME | --whole | --history] [--into DIRECTORY]

Prints a line for each path (kind, mode, size, CID or target, path), or makes
the tree below DIRECTORY: files, directories, links, modes and times, and user
attributes; owners when run as root. Written from src/docs/reference/formats.md and
journal-format.md alone; needs pyarrow for Parquet, and the folder `rescue` beside it.
It goes on past errors, names what is missing, and then exits with 6.
"""

import argparse
import base64
import hashlib
import itertools
import json
import os
import pathlib
import stat
import struct
import sys

import pyarrow as pa
import pyarrow.parquet as pq

# The scripts may be among a package's documentation.
sys.dont_write_bytecode = True

from rescue.backends import Backends
from rescue.car import read_around_damage
from rescue.cids import parse_cid
from rescue.contents import Contents
from rescue.history import ROOT, History, point_name, time_of
from rescue.report import Damaged, Report

KEYS = {
    "inodes": ("ino",),
    "dentries": ("parent", "name"),
    "xattrs": ("ino", "name"),
}
# The `former` of a file that has no earlier content to fall back on.
NO_BYTES = "bafkqaaa"
TYPES = {"fifo": stat.S_IFIFO, "socket": stat.S_IFSOCK, "char_device": stat.S_IFCHR, "block_device": stat.S_IFBLK}

report = Report()


def table_of(place: Backends, file: dict) -> list:
    data = place.read(parse_cid(file["cid"]))
    if len(data) != file["bytes"]:
        raise Damaged(f"{file['table']} has {len(data)} bytes, not {file['bytes']}")
    # Read on this thread: an Arrow worker that releases `data` while Python exits aborts it.
    table = pq.ParquetFile(pa.BufferReader(data), pre_buffer=False).read(use_threads=False)
    if table.num_rows != file["rows"]:
        raise Damaged(f"{file['table']} has {table.num_rows} rows, not {file['rows']}")
    return table.to_pylist()


def records_of(place: Backends, volume: str) -> dict:
    """The intact journal records by stream and sequence: header, rows and data."""
    records = {}
    for path in place.glob(f"journal/{volume}.*"):
        try:
            segment = read_around_damage(path)
        except OSError as error:
            report.warn(f"{path} cannot be read: {error}")
            continue
        at = 0
        is_damaged = False
        while 0 <= (start := segment.find(b"CAIRNJNL", at)) <= len(segment) - 56:
            is_damaged |= start != at
            at = start
            version, *lengths = struct.unpack_from("<4I", segment, at + 40)
            rows_at = at + 56 + lengths[0]
            data_at = rows_at + lengths[1]
            end = data_at + lengths[2]
            if hashlib.sha256(segment[at + 40 : end]).digest() != segment[at + 8 : at + 40]:
                # Another backend may have this record, and the later ones then apply.
                at += 1
                continue
            if version > 1:
                sys.exit(f"{path} has a newer format than this program knows")
            header = json.loads(segment[at + 56 : rows_at])
            records[header["stream"], header["sequence"]] = header, segment[rows_at:data_at], segment[data_at:end]
            at = end
        if is_damaged or segment != b"fenced\n" and segment[at:].strip(b"\0"):
            report.warn(f"{path.name} has an incomplete record")
    return records


def journal_of(place: Backends, manifest: dict) -> tuple[list, dict]:
    """The row changes after a manifest, and the patches of each chain."""
    own = manifest["writer"][:14] + "8" + manifest["writer"][15:]
    versions, changes, chains = dict(manifest["versions"]), [], {}
    for (stream, sequence), (header, rows, data) in sorted(records_of(place, manifest["volume"]).items()):
        if stream == own and sequence > versions.get(own, 0):
            if header["previous"] != versions.get(own, 0) or header["anchor"] > manifest["sequence"]:
                report.lose(f"journal record {sequence} follows a gap and is skipped")
                continue
            versions[own] = sequence
            for change in map(json.loads, rows.splitlines()):
                row = change[change["table"]]
                for column in ("name", "value", "target"):
                    if isinstance(row.get(column), str):
                        row[column] = base64.b64decode(row[column])
                changes.append(change)
        at = 0
        for patch in header["patches"] if sequence <= versions.get(stream, 0) else ():
            for part in patch["ranges"]:
                part["data"] = data[at : at + part["end"] - part["start"]]
                at += len(part["data"])
            chain = chains.setdefault(patch["chain"], [])
            if patch["index"] == len(chain):
                chain.append(patch)
    return changes, chains


def attach_patches(place: Backends, state: dict, chains: dict) -> None:
    """Gives each inode whose newest bytes are in the journal its base and its patches."""
    for (owner, name), row in state["xattrs"].items():
        if owner != 0 or not name.startswith(b"j"):
            continue
        chain, inode = json.loads(row["value"]), state["inodes"].get((int.from_bytes(name[1:], "big"),))
        if inode is None:
            continue
        # Restore points share the row, and do not have the patches.
        inode = state["inodes"][inode["ino"],] = dict(inode)
        if chain["version"] == inode["version"]:
            inode.update(mtime_s=chain["mtime"]["seconds"], mtime_ns=chain["mtime"]["nanoseconds"])
        elif not inode["content"] or place.has_file(parse_cid(inode["content"])):
            continue
        patches = chains.get(chain["id"], [])
        if len(patches) < chain["patches"]:
            inode["is_outdated"] = True
        if patches:
            inode.update(content=chain["base"], patches=patches, size=patches[-1]["size"])


def state_of(place, manifest):
    """All rows by table and key: the base, then the deltas in order, then the journal."""
    state = {table: {} for table in KEYS}

    def key(table, row):
        return tuple(row[column] for column in KEYS[table])

    for file in manifest["base"]["files"]:
        for row in table_of(place, file) if file["table"] in KEYS else ():
            state[file["table"]][key(file["table"], row)] = row
    tail, chains = journal_of(place, manifest)
    for changes in itertools.chain((table_of(place, file) for file in manifest["deltas"]), [tail]):
        for change in changes:
            table = change["table"]
            row = change[table]
            if table not in KEYS:
                continue
            if change["op"] == "put":
                state[table][key(table, row)] = row
            else:
                state[table].pop(key(table, row), None)
    return state, chains


def tree_of(state, root=ROOT):
    """Paths and their inodes, parents before children. Ignored ones were never uploaded, and are left out."""
    entries = {}
    for (parent, name), row in sorted(state["dentries"].items()):
        entries.setdefault(parent, []).append((name, row["ino"]))
    paths = []
    stack = [(b"", root)]
    while stack:
        path, ino = stack.pop()
        inode = state["inodes"].get((ino,))
        if inode is None:
            report.lose_path(path, f"inode {ino} has no row")
            continue
        if inode.get("ignored"):
            continue
        paths.append((path, inode))
        if inode["kind"] == "directory":
            stack += [(path + b"/" + name, child) for name, child in entries.get(ino, [])]
    return sorted(paths, key=lambda entry: entry[0].split(b"/"))


def remove_acls(directory):
    for name in set(os.listxattr(directory)) & {"system.posix_acl_access", "system.posix_acl_default"}:
        os.chmod(directory, 0o700)
        os.removexattr(directory, name)


def write_file(contents: Contents, path: bytes, inode: dict, at: bytes) -> None:
    """Falls back on the previous version. Leaves no file if that cannot be read either."""
    with open(at, "x+b") as out:
        try:
            try:
                contents.write(inode, out)
            except Damaged as error:
                if inode.get("former") in (None, NO_BYTES):
                    raise
                out.seek(0)
                out.truncate()
                contents.write_blocks(parse_cid(inode["former"]), out)
                report.lose_path(path, f"rolled back to its previous version, because {error}")
            out.flush()
        except BaseException:
            os.unlink(at)
            raise
    if inode.get("is_outdated"):
        report.lose_path(path, "the journal lacks its latest changes")


def create(contents: Contents, path: bytes, inode: dict, at: bytes) -> None:
    kind = inode["kind"]
    if kind == "directory":
        # On a disk that ignores case, a link with a similar name would lead out of the tree.
        if path and os.path.islink(at):
            raise Damaged("a link has its name")
        os.makedirs(at, mode=0o700, exist_ok=True)
        remove_acls(at)
    elif kind == "symlink":
        os.symlink(inode["target"], at)
    elif kind == "file":
        write_file(contents, path, inode, at)
    else:
        os.mknod(at, TYPES[kind] | 0o600, inode["rdev"])


def set_attributes(path: bytes, inode: dict, attributes: list, at: bytes) -> None:
    mode = inode["mode"]
    if os.geteuid() == 0:
        os.chown(at, inode["uid"], inode["gid"], follow_symlinks=False)
    for name, value in attributes:
        try:
            os.setxattr(at, name, value, follow_symlinks=False)
        except OSError as error:
            report.lose_path(path, f"cannot set {os.fsdecode(name)}: {error.strerror}")
            # With an ACL, the group's bits are its mask.
            if name == b"system.posix_acl_access":
                mode &= ~0o077
    if inode["kind"] != "symlink":
        os.chmod(at, mode)
    times = [inode[f"{t}_s"] * 10**9 + inode[f"{t}_ns"] for t in ("atime", "mtime")]
    os.utime(at, ns=tuple(times), follow_symlinks=False)


def make(contents, state, paths, into):
    made = {}
    directories = set()
    # Everything is private until it gets its saved permissions.
    os.umask(0o077)
    top = os.fsencode(into)
    attributes = {}
    for (ino, name), row in state["xattrs"].items():
        if not name.startswith(b"system.cairn."):
            attributes.setdefault(ino, []).append((name, row["value"]))
    for path, inode in paths:
        at, ino = top + path, inode["ino"]
        try:
            if path and path.rpartition(b"/")[0] not in directories:
                raise Damaged("its directory was not created")
            if ino in made:
                os.link(top + made[ino][0], at, follow_symlinks=False)
                continue
            create(contents, path, inode, at)
        except (Damaged, OSError) as error:
            report.lose_path(path, error)
            continue
        made[ino] = path, inode
        if inode["kind"] == "directory":
            directories.add(path)
    # Children before parents, so that nothing changes what was set.
    for path, inode in reversed(made.values()):
        try:
            set_attributes(path, inode, attributes.get(inode["ino"], ()), top + path)
        except OSError as error:
            report.lose_path(path, f"cannot set its attributes: {error.strerror}")


def load_newest(place: Backends, volume: str | None) -> tuple[dict, dict, dict]:
    """Returns the newest intact manifest, with its rows and its patches."""
    names = place.manifest_names(volume)
    for sequence, name in names:
        try:
            manifest = json.loads(place.block(parse_cid(name.read_text().strip())))
            if manifest["format"] > 5:
                sys.exit(f"{name} has a newer format than this program knows")
            state, chains = state_of(place, manifest)
        except (Damaged, OSError, ValueError) as error:
            report.warn(f"{name}: {error}; another one is tried")
            continue
        if sequence < names[0][0]:
            report.lose(f"the newest checkpoint is damaged, so changes after {time_of(manifest)} may be missing")
        return manifest, state, chains
    report.lose("no manifest is whole")
    sys.exit(report.exit_code())


def choose_whole(history: History, contents: Contents, newest: dict) -> dict:
    def count_missing(state: dict) -> int:
        return sum(not contents.has(inode) or "is_outdated" in inode for _, inode in tree_of(state))

    if count_missing(newest) == 0 and not history.may_lack_writes():
        return newest
    point = history.last_whole_point(count_missing)
    if point is None:
        report.warn("the backends have no whole state, so the newest one is read")
        return newest
    report.warn(f"the last whole state is the restore point {point_name(point)} of {time_of(point)}")
    return history.at_point(point)


def main():
    parser = argparse.ArgumentParser(description="read a volume without Cairn")
    parser.add_argument("backend", nargs="+", type=pathlib.Path, help="each supplies what the others lack")
    parser.add_argument("--volume")
    parser.add_argument("--into")
    moment = parser.add_mutually_exclusive_group()
    moment.add_argument("--at", metavar="NAME", type=os.fsencode, help="read a snapshot or a restore point")
    moment.add_argument("--whole", action="store_true", help="read the last state of which no file is missing")
    moment.add_argument("--history", action="store_true", help="list the snapshots and restore points")
    given = parser.parse_args()
    place = Backends(given.backend, report)
    manifest, state, chains = load_newest(place, given.volume)
    history = History(state)
    if given.history:
        return print(*history.describe(), sep="\n")

    contents = Contents(place, manifest["profile"], history.volume_rows)
    root = ROOT
    if given.at:
        state, root = history.named(given.at) or parser.error("no snapshot or restore point has that name; see --history")
    else:
        state = {**state, "inodes": dict(state["inodes"])}
        attach_patches(place, state, chains)
    if given.whole:
        state = choose_whole(history, contents, state)

    paths = tree_of(state, root)
    if given.into:
        return make(contents, state, paths, given.into)
    letters = {"file": stat.S_IFREG, "directory": stat.S_IFDIR, "symlink": stat.S_IFLNK}
    for path, inode in paths:
        mode = stat.filemode(letters.get(inode["kind"], 0) | inode["mode"])
        what = "(journal)" if "patches" in inode else inode["content"] or os.fsdecode(inode["target"]) or "-"
        shown = path.decode("utf-8", "backslashreplace") or "/"
        print(f"{inode['kind']:12} {mode} {inode['size']:12} {what} {shown}")


main()
sys.exit(report.exit_code())
