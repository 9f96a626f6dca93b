"""Reads verified blocks and files from several backends, each in a directory."""

import functools
import json
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa  # type: ignore[import-untyped]
import pyarrow.parquet as pq  # type: ignore[import-untyped]

from .car import pack_files, search_sections, walk_sections
from .cids import IDENTITY, RAW, Cid, Multihash, parse_cid, read_cid, read_varint
from .report import Damaged, Report

MARKERS = ["cairn-backend.json", "cairn-backend-2.json"]
NEWEST_FORMAT = 2
MANIFEST_NAME = re.compile(r"manifest-(\d+)(-second-[0-9a-f]+)?")


class Location(NamedTuple):
    pack: Path
    # A byte offset in a CAR pack, or a row in a Parquet pack.
    position: int
    length: int


@functools.lru_cache(maxsize=4)
def parquet_blocks(pack: Path) -> Any:
    return pq.read_table(pack, columns=["bytes"])["bytes"].combine_chunks()


def read_packed(location: Location) -> bytes:
    if location.pack.suffix == ".parquet":
        return bytes(parquet_blocks(location.pack)[location.position].as_py())

    with location.pack.open("rb", buffering=0) as file:
        file.seek(location.position)
        return file.read(location.length)


def protobuf_fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the fields that hold bytes. Those that hold a number are skipped."""
    at = 0
    while at < len(message):
        tag, at = read_varint(message, at)
        value, at = read_varint(message, at)
        if tag & 7 == 2:
            yield tag >> 3, message[at : at + value]
            at += value


def parse_node(block: bytes) -> tuple[bytes, list[Cid]]:
    """Returns the bytes that a node of a UnixFS file holds itself, and its links."""
    data = b""
    links = []
    for number, value in protobuf_fields(block):
        inner = dict(protobuf_fields(value))
        if number == 1:
            data = inner.get(2, b"")
        else:
            links.append(read_cid(inner[1])[0])
    return data, links


class Backends:
    """Any copy of a block will do, even one that a pack head calls dead, because its hash is checked."""

    def __init__(self, paths: list[Path], report: Report) -> None:
        self.paths = paths
        self.report = report
        self.packed: dict[Multihash, list[Location]] = defaultdict(list)
        # The length of each part of a file that was found to hold only zeros.
        self.holes: dict[Cid, int] = {}
        self.completeness: dict[Cid, bool] = {}
        self.unchecked_hashes: set[int] = set()

        for path in paths:
            self.check_marker(path)
            packs = pack_files(path)
            if any(".zst" in pack.suffixes for pack in packs):
                sys.exit(f"{path} is encrypted or compressed; run decrypt_backend.py on it first")
            for pack in packs:
                try:
                    self.index_pack(pack)
                except (OSError, ValueError, pa.ArrowException) as error:
                    report.warn(f"{pack} cannot be read: {error}")

    def check_marker(self, path: Path) -> None:
        formats = []
        for name in MARKERS:
            try:
                formats.append(int(json.loads((path / name).read_bytes())["format"]))
            except (OSError, ValueError, LookupError, TypeError):
                continue

        if not formats and not (path / "names").is_dir():
            sys.exit(f"{path} is not a backend: it has no {MARKERS[0]}")
        if min(formats, default=1) > NEWEST_FORMAT:
            sys.exit(f"{path} has a newer format than this program knows")

    def index_pack(self, pack: Path) -> None:
        if pack.suffix == ".parquet":
            for row, text in enumerate(pq.read_table(pack, columns=["cid"])["cid"].to_pylist()):
                self.packed[parse_cid(text).multihash].append(Location(pack, row, 0))
            return

        try:
            sections = walk_sections(pack)
        except (OSError, ValueError) as error:
            self.report.warn(f"{pack} is damaged, and is searched for intact blocks: {error}")
            sections = list(search_sections(pack))
        for cid, offset, length in sections:
            self.packed[cid.multihash].append(Location(pack, offset, length))

    def glob(self, pattern: str) -> list[Path]:
        return [found for path in self.paths for found in sorted(path.glob(pattern))]

    def manifest_names(self, volume: str | None) -> list[tuple[int, Path]]:
        """Returns the sequence and the file of each name, newest first."""
        volumes = sorted({folder.name for folder in self.glob("names/volumes/*")})
        chosen = [name for name in volumes if volume in (None, name)]
        if len(chosen) != 1:
            sys.exit(f"choose one with --volume: {volumes}")

        names = self.glob(f"names/volumes/{chosen[0]}/manifest-*")
        numbered = [(int(match[1]), name) for name in names if (match := MANIFEST_NAME.fullmatch(name.name))]
        return sorted(numbered, reverse=True)

    def block_files(self, cid: Cid) -> Iterator[Path]:
        for text in map(str, cid.aliases()):
            files = (path / "blocks" / text[-3:-1].lower() / text for path in self.paths)
            yield from filter(Path.exists, files)

    def copies(self, cid: Cid) -> Iterator[Location | Path]:
        yield from self.packed.get(cid.multihash, [])
        yield from self.block_files(cid)

    def is_intact(self, cid: Cid, data: bytes) -> bool:
        matches = cid.multihash.matches(data)
        if matches is None and cid.multihash.code not in self.unchecked_hashes:
            self.unchecked_hashes.add(cid.multihash.code)
            self.report.warn(f"Python lacks the hash function {cid.multihash.code:#x}; its blocks are not verified")
        return matches is not False

    def block(self, cid: Cid) -> bytes:
        if cid.multihash.code == IDENTITY:
            return cid.multihash.digest

        problem = "is missing"
        for copy in self.copies(cid):
            try:
                data = copy.read_bytes() if isinstance(copy, Path) else read_packed(copy)
            except (OSError, pa.ArrowException) as error:
                problem = f"cannot be read: {error}"
                continue
            if self.is_intact(cid, data):
                return data
            problem = "does not match its hash"
        raise Damaged(f"block {cid} {problem}")

    def node(self, cid: Cid) -> tuple[bytes, list[Cid]]:
        block = self.block(cid)
        try:
            return (block, []) if cid.codec == RAW else parse_node(block)
        except (ValueError, KeyError) as error:
            raise Damaged(f"block {cid} is no part of a file") from error

    def parts(self, cid: Cid) -> Iterator[bytes | int]:
        """Yields the bytes of a file, and a number for a run of that many zeros."""
        if cid in self.holes:
            yield self.holes[cid]
            return

        data, links = self.node(cid)
        is_zero = data == bytes(len(data))
        yield len(data) if is_zero else data
        for link in links:
            yield from self.parts(link)

        if is_zero and all(link in self.holes for link in links):
            self.holes[cid] = len(data) + sum(self.holes[link] for link in links)

    def read(self, cid: Cid) -> bytes:
        return b"".join(map(bytes, self.parts(cid)))

    def has_file(self, cid: Cid) -> bool:
        """Returns whether every block of a file exists. Raw leaves are not read."""
        if cid.codec == RAW:
            return cid.multihash.code == IDENTITY or any(self.copies(cid))

        if cid not in self.completeness:
            try:
                self.completeness[cid] = all(map(self.has_file, self.node(cid)[1]))
            except Damaged:
                self.completeness[cid] = False
        return self.completeness[cid]
