"""Gets what is intact out of a compressed or encrypted pack, with the programs `age` and `zstd`."""

import struct
import subprocess
import tempfile
from collections.abc import Iterator

AGE_TITLE = b"age-encryption.org/v1\n"
AGE_TAG_BYTES = 16
TABLE_TITLE = b"CAIRNFT1"
# The magic number and the length of a skippable frame.
SKIPPABLE_HEADER_BYTES = 8
# The stored length of a frame, the length of its content, and its number of blocks.
TABLE_ROW = struct.Struct("<3I")


def run(words: list[str], data: bytes) -> tuple[bytes, bool]:
    """Returns the output of a filter, and whether that is complete."""
    done = subprocess.run(words, input=data, capture_output=True, check=False)
    return done.stdout, done.returncode == 0


def decrypt(data: bytes, identity: str) -> tuple[bytes, bool]:
    """`age` stops at the first damaged chunk, and has verified all output until then."""
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(identity)
        file.flush()
        return run(["age", "--decrypt", "--identity", file.name], data)


def decompress(stream: bytes) -> tuple[bytes, bool]:
    return run(["zstd", "--decompress"], stream)


def repairs(pack: bytes, spare_start: bytes) -> Iterator[bytes]:
    """Yields an encrypted pack as it is, and then with each second copy of its start."""
    yield pack
    if (at := pack.rfind(AGE_TITLE)) > 0:
        header = pack[at:-AGE_TAG_BYTES]
        yield header + pack[len(header) :]
    if spare_start:
        yield spare_start + pack[len(spare_start) :]


def decrypt_pack(pack: bytes, spare_start: bytes, identities: list[str]) -> tuple[bytes, bool]:
    longest = b""
    for candidate in repairs(pack, spare_start):
        for identity in identities:
            stream, is_complete = decrypt(candidate, identity)
            if is_complete:
                return stream, True
            longest = max(longest, stream, key=len)
    return longest, False


def frames_by_table(stream: bytes, source: bytes, title: int) -> Iterator[bytes]:
    """Yields the frames of `stream`, by the table whose title is at that offset of `source`."""
    length = int.from_bytes(source[title - 4 : title], "little")
    rows = source[title + len(TABLE_TITLE) : title + length]
    at = SKIPPABLE_HEADER_BYTES + length
    for stored, _, _ in TABLE_ROW.iter_unpack(rows[: len(rows) - len(rows) % TABLE_ROW.size]):
        if at >= len(stream):
            return
        yield stream[at : at + stored]
        at += stored


def decompress_pack(stream: bytes, spare_start: bytes) -> tuple[bytes, bool]:
    """Omits damaged frames. The others hold whole sections, which a search of the result finds."""
    longest, is_complete = decompress(stream)
    if is_complete:
        return longest, True

    tables = {(stream, stream.find(TABLE_TITLE)), (stream, stream.rfind(TABLE_TITLE))}
    for source, title in tables | {(spare_start, spare_start.find(TABLE_TITLE))}:
        if title >= SKIPPABLE_HEADER_BYTES:
            content = b"".join(decompress(frame)[0] for frame in frames_by_table(stream, source, title))
            longest = max(longest, content, key=len)
    return longest, False
