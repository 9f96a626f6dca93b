"""Content identifiers in their binary and text forms."""

import base64
import hashlib
from typing import NamedTuple

RAW = 0x55
DAG_PB = 0x70

IDENTITY = 0x00
SHA2_256 = 0x12
DOUBLE_SHA2_256 = 0x56
# The code of a BLAKE2 variant is its base plus the length of its digest.
BLAKE2B = 0xB200
BLAKE2S = 0xB240
# Python has Keccak only with OpenSSL 3.2, and never BLAKE3.
HASH_NAMES = {SHA2_256: "sha256", 0x13: "sha512", 0x14: "sha3_512", 0x16: "sha3_256", 0x1B: "keccak-256"}

BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
V0_PREFIX = b"\x12\x20"
V0_BYTES = 34


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns the number at the offset `at`, and the offset after it."""
    value = 0
    for index, byte in enumerate(data[at : at + 10]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, at + index + 1
    raise ValueError("a number has no end")


def encode_varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + encode_varint(value >> 7)


class Multihash(NamedTuple):
    code: int
    digest: bytes

    def encode(self) -> bytes:
        return encode_varint(self.code) + encode_varint(len(self.digest)) + self.digest

    def matches(self, data: bytes) -> bool | None:
        """Returns None if this Python lacks the hash function."""
        length = len(self.digest)
        if self.code == DOUBLE_SHA2_256:
            return hashlib.sha256(hashlib.sha256(data).digest()).digest() == self.digest
        if self.code == BLAKE2B + length and 0 < length <= 64:
            return hashlib.blake2b(data, digest_size=length).digest() == self.digest
        if self.code == BLAKE2S + length and 0 < length <= 32:
            return hashlib.blake2s(data, digest_size=length).digest() == self.digest

        try:
            return hashlib.new(HASH_NAMES[self.code], data).digest() == self.digest
        except (KeyError, ValueError):
            return None


class Cid(NamedTuple):
    version: int
    codec: int
    multihash: Multihash

    def encode(self) -> bytes:
        prefix = b"\x01" + encode_varint(self.codec) if self.version == 1 else b""
        return prefix + self.multihash.encode()

    def __str__(self) -> str:
        if self.version == 1:
            return "b" + base64.b32encode(self.encode()).decode().rstrip("=").lower()

        number = int.from_bytes(self.encode(), "big")
        text = ""
        while number:
            number, digit = divmod(number, len(BASE58))
            text = BASE58[digit] + text
        return text

    def aliases(self) -> list["Cid"]:
        """Returns the CIDs under which a backend may store these bytes, this one first."""
        all_forms = [self, Cid(1, RAW, self.multihash), Cid(1, DAG_PB, self.multihash)]
        if self.multihash.code == SHA2_256:
            all_forms.append(Cid(0, DAG_PB, self.multihash))
        return list(dict.fromkeys(all_forms))


def read_cid(data: bytes, at: int = 0) -> tuple[Cid, int]:
    """Returns the CID at the offset `at`, and the offset after it."""
    version = 0
    codec = DAG_PB
    if not data.startswith(V0_PREFIX, at):
        version, at = read_varint(data, at)
        codec, at = read_varint(data, at)
        if version != 1:
            raise ValueError("this is no CID")

    code, at = read_varint(data, at)
    length, at = read_varint(data, at)
    if at + length > len(data):
        raise ValueError("a CID is truncated")
    return Cid(version, codec, Multihash(code, data[at : at + length])), at + length


def parse_cid(text: str) -> Cid:
    if text.startswith("b"):
        return read_cid(base64.b32decode(text[1:].upper() + "=" * (-(len(text) - 1) % 8)))[0]

    number = 0
    for letter in text:
        number = number * len(BASE58) + BASE58.index(letter)
    if number.bit_length() > 8 * V0_BYTES:
        raise ValueError("this is no CID")
    return read_cid(number.to_bytes(V0_BYTES, "big"))[0]
