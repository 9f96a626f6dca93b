"""Finds the blocks of a CAR pack, also behind damage."""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from .cids import DAG_PB, RAW, Cid, read_cid, read_varint

# A pack has no padding, so its CARv1 header is always at this offset.
DATA_OFFSET = 51
DATA_SIZE_FIELD = slice(35, 43)
MAX_SECTION_BYTES = 4 << 20
# Covers a section's length and its CID.
SECTION_HEAD_BYTES = 96
SECTOR_BYTES = 4096
# The start of a CIDv0, or of a CIDv1 of a raw block or a dag-pb node.
CID_START = re.compile(rb"\x12\x20|\x01[\x55\x70]")


class Section(NamedTuple):
    cid: Cid
    # The position of the block's bytes.
    offset: int
    length: int


def parse_section(head: bytes, start: int) -> Section:
    """Parses the `head` of the section at the offset `start`."""
    length, cid_start = read_varint(head, 0)
    cid, cid_end = read_cid(head, cid_start)
    if not cid_end - cid_start <= length <= MAX_SECTION_BYTES or cid.codec not in (RAW, DAG_PB):
        raise ValueError("this is no section")
    return Section(cid, start + cid_end, length - (cid_end - cid_start))


def walk_sections(path: Path) -> list[Section]:
    """Follows the lengths of the sections. Raises ValueError or OSError if that meets damage."""
    sections = []
    with path.open("rb", buffering=0) as file:
        header = file.read(DATA_OFFSET + 10)
        end = DATA_OFFSET + int.from_bytes(header[DATA_SIZE_FIELD], "little")
        length, at = read_varint(header, DATA_OFFSET)
        at += length

        while at < end:
            section = parse_section(os.pread(file.fileno(), SECTION_HEAD_BYTES, at), at)
            sections.append(section)
            at = section.offset + section.length

    if at != end or not sections:
        raise ValueError("its sections do not end where its header says")
    return sections


def pack_files(backend: Path) -> list[Path]:
    """Returns the packs of a backend, oldest first. Those after the first 1,000 are in subfolders."""
    return sorted([*backend.glob("packs/[0-9]*"), *backend.glob("packs/f[0-9]*/[0-9]*")])


def read_around_damage(path: Path) -> bytes:
    """Returns a file with zeros in place of its unreadable sectors."""
    with contextlib.suppress(OSError):
        return path.read_bytes()

    sectors = []
    with path.open("rb", buffering=0) as file:
        for at in range(0, os.fstat(file.fileno()).st_size, SECTOR_BYTES):
            try:
                sectors.append(os.pread(file.fileno(), SECTOR_BYTES, at))
            except OSError:
                sectors.append(bytes(SECTOR_BYTES))
    return b"".join(sectors)


def intact_section(data: bytes, cid_start: int) -> Section | None:
    """Returns the section whose CID starts at this offset, if its block matches that CID."""
    # The length before the CID has up to four bytes.
    for start in range(max(cid_start - 4, 0), cid_start):
        try:
            section = parse_section(data[start : start + SECTION_HEAD_BYTES], start)
        except ValueError:
            continue
        if section.cid.multihash.matches(data[section.offset : section.offset + section.length]):
            return section
    return None


def search_sections(path: Path) -> Iterator[Section]:
    """Yields every intact section, without relying on any other bytes."""
    data = read_around_damage(path)
    at = 0
    while found := CID_START.search(data, at):
        section = intact_section(data, found.start())
        if section:
            yield section
        at = section.offset + section.length if section else found.start() + 1
