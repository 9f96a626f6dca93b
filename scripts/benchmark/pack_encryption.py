"""Encrypts synthetic packs for the counting store, as src/docs/reference/encryption-format.md describes.

All packs share one file key and nonce, which only a benchmark may do. They are neither compressed nor padded.
"""

import base64
import hashlib
import hmac
import json
import os
import struct
import uuid
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from benchmark.counting_store import Part, cut

CHUNK = 64 << 10
TAG_BYTES = 16
RAW_BLOCK = 128 << 10
BECH32 = "qpzry9x8gf2tvdw0s3jn54khce6mua7l"


def hkdf(secret: bytes, salt: bytes, label: str) -> bytes:
    return hmac.digest(hmac.digest(salt, secret, "sha256"), label.encode() + b"\x01", "sha256")


def unpadded(data: bytes) -> bytes:
    return base64.b64encode(data).rstrip(b"=")


def private_key(text: str) -> X25519PrivateKey:
    bits = "".join(f"{BECH32.index(letter):05b}" for letter in text.lower().rpartition("1")[2])
    return X25519PrivateKey.from_private_bytes(int(bits[:256], 2).to_bytes(32, "big"))


def frame(content: list[Part]) -> list[Part]:
    """Returns a zstd frame of raw blocks."""
    size = sum(map(len, content))
    parts: list[Part] = [struct.pack("<IBI", 0xFD2FB528, 0xA0, size)]
    for part in content:
        for start in range(0, len(part), RAW_BLOCK):
            block = part[start : start + RAW_BLOCK]
            size -= len(block)
            parts += [(len(block) << 3 | (size == 0)).to_bytes(3, "little"), block]
    return parts


class PackEncryption:
    """Uses the newest epoch of a volume's keyring."""

    def __init__(self, volume: Path) -> None:
        epoch = json.loads((volume / "keys/keyring.json").read_text())["epochs"][-1]
        self.key_id: str = epoch["id"]
        self.secret: bytes = epoch["secret"].encode()
        self.extension = f"{self.key_id}.car.zst.age"
        recipient, ephemeral = private_key(epoch["classic"]).public_key(), X25519PrivateKey.generate()
        share, file_key, nonce = ephemeral.public_key().public_bytes_raw(), os.urandom(16), os.urandom(16)
        wrapping = hkdf(ephemeral.exchange(recipient), share + recipient.public_bytes_raw(), "age-encryption.org/v1/X25519")
        wrapped = ChaCha20Poly1305(wrapping).encrypt(bytes(12), file_key, None)
        header = b"age-encryption.org/v1\n-> X25519 %s\n%s\n---" % (unpadded(share), unpadded(wrapped))
        self.header = b"%s %s\n%s" % (header, unpadded(hmac.digest(hkdf(file_key, b"", "header"), header, "sha256")), nonce)
        self.cipher = ChaCha20Poly1305(hkdf(file_key, nonce, "payload"))

    def stream(self, sections: list[list[Part]]) -> list[Part]:
        """Returns the plaintext of a pack, given the start of its CAR and then each section."""
        frames = [frame(section) for section in sections]
        rows = b"".join(struct.pack("<III", sum(map(len, parts)), sum(map(len, section)), number > 0)
                        for number, (parts, section) in enumerate(zip(frames, sections, strict=True)))
        return [struct.pack("<II", 0x184D2A5C, 8 + len(rows)) + b"CAIRNFT1" + rows, *(part for one in frames for part in one)]

    def length(self, stream: list[Part]) -> int:
        size = sum(map(len, stream))
        return len(self.header) + size + -(-size // CHUNK) * TAG_BYTES

    def read(self, stream: list[Part], start: int, end: int) -> bytes:
        """Returns a range of the age file. Only the chunks in it are encrypted."""
        last = (sum(map(len, stream)) - 1) // CHUNK
        first, final = (max(at - len(self.header), 0) // (CHUNK + TAG_BYTES) for at in (start, end - 1))
        plain = cut(stream, first * CHUNK, (final + 1) * CHUNK)
        chunks: list[Part] = [
            self.cipher.encrypt(number.to_bytes(11, "big") + bytes([number == last]), plain[at : at + CHUNK], None)
            for number, at in enumerate(range(0, len(plain), CHUNK), first)
        ]
        skipped = first * (CHUNK + TAG_BYTES)
        return cut([self.header, *chunks], start - skipped, end - skipped)

    def sign(self, backend: uuid.UUID, head: str) -> str:
        """Returns the JSON of a head that is later than the one of a new backend."""
        body = json.dumps({"generation": 100, "head": head})
        mac = hmac.new(self.secret, f"head {backend}\0{body}".encode(), hashlib.sha256).hexdigest()
        return json.dumps({"format": 2, "encrypted": True, "key": self.key_id, "mac": mac, "body": body})
