"""Decodes the records that restore points store in postcard's encoding."""

from typing import Any

from .cids import Cid, read_cid, read_varint

Row = dict[str, Any]

KINDS = ["file", "directory", "symlink", "fifo", "socket", "char_device", "block_device"]
# The bit of a record's version byte that announces an extension.
EXTENDED = 0x40


class Decoder:
    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = 0

    def number(self) -> int:
        value, self.at = read_varint(self.data, self.at)
        return value

    def signed_number(self) -> int:
        value = self.number()
        return (value >> 1) ^ -(value & 1)

    def byte_string(self) -> bytes:
        length = self.number()
        self.at += length
        return self.data[self.at - length : self.at]

    def cid(self) -> Cid:
        return read_cid(self.byte_string())[0]

    def optional_cid(self) -> Cid | None:
        return self.cid() if self.number() else None

    def ranges(self) -> list[range]:
        return [range(self.number(), self.number()) for _ in range(self.number())]


def record(value: bytes) -> Decoder:
    """Skips the record's version. Later versions only add fields at the end."""
    return Decoder(value[1:])


def inode_row(ino: int, value: bytes) -> Row:
    """Returns the columns of the table `inodes` up to `target`, and `ignored`."""
    decoder = record(value)
    row: Row = {"ino": ino, "kind": KINDS[decoder.number()]}
    for column in ("mode", "uid", "gid", "rdev", "nlink", "size"):
        row[column] = decoder.number()
    for time in ("atime", "mtime", "ctime", "btime"):
        row[f"{time}_s"] = decoder.signed_number()
        row[f"{time}_ns"] = decoder.number()

    content = decoder.optional_cid()
    row["content"] = content and str(content)
    row["profile"] = decoder.byte_string().decode()
    row["target"] = decoder.byte_string()
    # Only the record of an ignored inode has an extension.
    row["ignored"] = bool(value[0] & EXTENDED)
    return row
