"""Writes the bytes of one file: from its blocks, from the journal's patches, or from a restore point's deltas."""

import os
from typing import BinaryIO, NamedTuple

from .backends import Backends
from .cids import Cid, parse_cid, read_cid
from .postcard import Decoder, Row, record
from .report import Damaged

LEAF_BYTES = {"unixfs-v1-2025": 1 << 20, "unixfs-v0-2015": 256 << 10}
# The length of a delta's index, and its version.
TRAILER_BYTES = 9


class Delta(NamedTuple):
    base: Cid | None
    # The content that the delta before it rebuilds.
    previous: Cid | None
    data: Cid


def parse_delta(value: bytes) -> Delta:
    decoder = record(value)
    _ino = decoder.number()
    base = decoder.optional_cid()
    _base_size = decoder.number()
    return Delta(base, decoder.optional_cid(), decoder.cid())


class Contents:
    def __init__(self, backends: Backends, profile: str, volume_rows: dict[bytes, bytes]) -> None:
        """`volume_rows` are the extended attributes of inode 0."""
        self.backends = backends
        self.profile = profile
        self.deltas = {
            read_cid(name, 1)[0]: parse_delta(value) for name, value in volume_rows.items() if name.startswith(b"d")
        }

    def chain(self, root: Cid) -> list[Delta]:
        """Returns the deltas that rebuild a content, oldest first, or none if its own blocks exist."""
        if root not in self.deltas or self.backends.has_file(root):
            return []

        chain = [self.deltas[root]]
        while previous := chain[0].previous:
            if previous not in self.deltas or len(chain) > len(self.deltas):
                raise Damaged(f"a delta of {root} is missing")
            chain.insert(0, self.deltas[previous])
        return chain

    def has(self, inode: Row) -> bool:
        if inode["kind"] != "file" or not inode["content"]:
            return True

        root = parse_cid(inode["content"])
        try:
            chain = self.chain(root)
        except Damaged:
            return False
        needed = [chain[0].base, *(delta.data for delta in chain)] if chain else [root]
        return all(self.backends.has_file(cid) for cid in needed if cid)

    def write(self, inode: Row, out: BinaryIO) -> None:
        """`out` must be empty, and open for reading too."""
        root = parse_cid(inode["content"]) if inode["content"] else None
        chain = self.chain(root) if root else []
        self.write_blocks(chain[0].base if chain else root, out)
        if chain:
            self.apply_deltas(chain, out)

        for patch in inode.get("patches", ()):
            out.truncate(patch["keep"])
            out.truncate(patch["size"])
            for part in patch["ranges"]:
                out.seek(part["start"])
                out.write(part["data"])

        size = out.seek(0, os.SEEK_END)
        if size != inode["size"]:
            raise Damaged(f"it has {size} bytes, not {inode['size']}")

    def write_blocks(self, root: Cid | None, out: BinaryIO) -> None:
        for part in self.backends.parts(root) if root else ():
            if isinstance(part, int):
                out.seek(part, os.SEEK_CUR)
            else:
                out.write(part)
        out.truncate()

    def apply_deltas(self, chain: list[Delta], out: BinaryIO) -> None:
        leaf_bytes = LEAF_BYTES[self.profile]
        base_size = out.tell()
        edited = set()
        for delta in chain:
            data = self.backends.read(delta.data)
            if data[-1:] != b"\x01":
                raise Damaged("its delta has a newer format than this program knows")
            index_bytes = int.from_bytes(data[-TRAILER_BYTES:-1], "little")
            index = Decoder(data[-TRAILER_BYTES - index_bytes :])
            size = index.number()
            zeros = index.ranges()

            at = 0
            for _ in range(index.number()):
                number = index.number()
                _cid = index.cid()
                leaf_size = index.number()
                edited.add(number)
                out.seek(number * leaf_bytes)
                leaf = bytearray(out.read(leaf_size).ljust(leaf_bytes, b"\0"))
                for span in index.ranges():
                    leaf[span.start : span.stop] = data[at : at + len(span)]
                    at += len(span)
                out.seek(number * leaf_bytes)
                out.write(leaf)

        # Only the newest delta's zeros count. Beyond the base, leaves are zero already.
        base_leaves = -(-base_size // leaf_bytes)
        for span in zeros:
            for number in set(range(span.start, min(span.stop, base_leaves))) - edited:
                out.seek(number * leaf_bytes)
                if out.read(leaf_bytes).strip(b"\0"):
                    out.seek(number * leaf_bytes)
                    out.write(bytes(leaf_bytes))
        out.truncate(size)
