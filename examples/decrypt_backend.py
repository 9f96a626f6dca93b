"""Decrypts and decompresses a copy of a backend with the programs `age` and `zstd`.

usage: decrypt_backend.py BACKEND OUTPUT [--identity FILE]

OUTPUT becomes a plain directory backend, which read_backend.py reads. Without an identity file,
`age` asks for the passphrase. The format is in src/docs/reference/encryption-format.md.
"""

import argparse
import base64
import hmac
import json
import shutil
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]


def warn(text: str) -> None:
    print(text, file=sys.stderr)


def run(words: list[str], data: bytes) -> bytes | None:
    done = subprocess.run(words, input=data, capture_output=True, check=False)
    return None if done.returncode else done.stdout


def decrypt(data: bytes, identity: str) -> bytes | None:
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(identity)
        file.flush()
        return run(["age", "--decrypt", "--identity", file.name], data)


def decode(data: bytes, epoch: Json | None) -> bytes | None:
    """Returns the content of a pack or a journal envelope, or None if it is damaged."""
    frames = decrypt(data, epoch["classic"]) or decrypt(data, epoch["post_quantum"]) if epoch else data
    return run(["zstd", "--decompress"], frames) if frames else None


def key_files(backend: Path) -> Iterator[Json]:
    for path in sorted(backend.glob("packs/keys-*.json")):
        try:
            yield json.loads(json.loads(path.read_text().splitlines()[0])["body"])
        except (ValueError, LookupError):
            warn(f"{path.name} is damaged")


def unlock(files: list[Json], identity: str | None) -> tuple[list[Json], int]:
    """Returns the key epochs, and the oldest one that the backend accepts."""
    for file in sorted(files, key=lambda file: -file["revision"]):
        slots: list[Json] = [*file["slots"], {"identity": None, "keyring": file["current"]}]
        for slot in slots:
            key = identity
            if key is None and slot["identity"]:
                key = (run(["age", "--decrypt"], base64.b64decode(slot["identity"])) or b"").decode()
            if key and (keyring := decrypt(base64.b64decode(slot["keyring"]), key)):
                return json.loads(keyring)["epochs"], file["oldest_epoch"]
    sys.exit("the passphrase or key opens no slot; post-quantum keys need age 1.3")


def mac(epoch: Json, purpose: str, data: bytes) -> bytes:
    return hmac.digest(epoch["secret"].encode(), purpose.encode() + b"\0" + data, "sha256")


def varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while data[at] >= 0x80:
        value, shift, at = value | (data[at] & 0x7F) << shift, shift + 7, at + 1
    return value | data[at] << shift, at + 1


def cids_of(car: bytes) -> Iterator[bytes]:
    """Yields the first 36 bytes of each section. A name's target has a CID of that length."""
    at, size = struct.unpack_from("<QQ", car, 27)
    end = at + size
    while at < end:
        length, at = varint(car, at)
        yield car[at : at + 36]
        at += length


def copy_packs(backend: Path, output: Path, epochs: list[Json]) -> list[bytes]:
    """Writes each pack as a CAR, and returns the CIDs of the blocks in them."""
    cids: list[bytes] = []
    for path in sorted(backend.glob("packs/[0-9]*")):
        stem, key, *_ = path.name.split(".")
        car: bytes | None = path.read_bytes()
        if car and path.suffix in (".age", ".zst"):
            car = decode(car, next((epoch for epoch in epochs if epoch["id"] == key), None))
        if not car:
            warn(f"{path.name} is damaged")
        elif path.suffix == ".parquet":
            (output / "packs" / path.name).write_bytes(car)
        else:
            (output / "packs" / f"{stem}.car").write_bytes(car)
            cids.extend(cids_of(car))
    return cids


def target_of(name: str, value: str, cids: list[bytes], epochs: list[Json]) -> str | None:
    """An encrypted value starts with an HMAC of the name and its target, which is a stored block."""
    try:
        nonce = base64.b32decode(value[1:].upper() + "=" * (-(len(value) - 1) % 8))[4:16]
    except ValueError:
        return None
    found = (cid for epoch in epochs for cid in cids if mac(epoch, f"name {name}", cid)[:12] == nonce)
    return next(("b" + base64.b32encode(cid).decode().rstrip("=").lower() for cid in found), None)


def records_of(segment: bytes, epochs: list[Json], accepts_plaintext: bool) -> Iterator[bytes]:
    at = 0
    while at + 56 <= len(segment):
        if accepts_plaintext and segment.startswith(b"CAIRNJNL", at):
            end = at + 56 + sum(struct.unpack_from("<3I", segment, at + 44))
            yield segment[at:end]
        elif segment.startswith(b"CAIRNENC", at):
            key, tag, length = struct.unpack_from("<8s32sI", segment, at + 8)
            end = at + 52 + length
            file = segment[at + 52 : end]
            epoch = next((epoch for epoch in epochs if epoch["id"].encode() == key), None)
            if not epoch or mac(epoch, "journal", file) != tag or not (records := decode(file, epoch)):
                warn("the journal has a damaged record")
                return
            yield records
        else:
            return
        at = end


def main() -> None:
    parser = argparse.ArgumentParser(description="decrypt a backend without Cairn")
    parser.add_argument("backend", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("--identity", type=Path, help="the recovery key, or an age key that has a slot")
    options = parser.parse_args()
    backend, output = options.backend, options.output
    files = list(key_files(backend))
    identity = options.identity.read_text() if options.identity else None
    epochs, oldest = unlock(files, identity) if files else ([], 0)
    output.mkdir(mode=0o700)
    for folder in ("packs", "journal"):
        (output / folder).mkdir()
    shutil.copy(backend / "cairn-backend.json", output)
    if (backend / "blocks").is_dir():
        shutil.copytree(backend / "blocks", output / "blocks")
    # New blocks first: the manifests that are kept are recent.
    cids = copy_packs(backend, output, epochs)[::-1]
    cids += [base64.b32decode(path.name[1:].upper() + "=" * 6) for path in backend.glob("blocks/*/bafkrei*")]
    accepted = [epoch for epoch in reversed(epochs) if epoch["number"] >= oldest]
    for path in backend.glob("names/volumes/*/manifest-*"):
        name, value = path.relative_to(backend / "names"), path.read_text(errors="replace").strip()
        is_plain = oldest == 0 and len(value) < 64
        if target := value if is_plain else target_of(str(name), value, cids, accepted):
            (output / "names" / name.parent).mkdir(parents=True, exist_ok=True)
            (output / "names" / name).write_text(target + "\n")
        else:
            warn(f"{name} is damaged, or its manifest is missing")
    for path in backend.glob("journal/*"):
        (output / "journal" / path.name).write_bytes(b"".join(records_of(path.read_bytes(), accepted, oldest == 0)))


if __name__ == "__main__":
    main()
