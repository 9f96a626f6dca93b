"""Decrypts and decompresses a copy of a backend with the programs `age` and `zstd`.

usage: decrypt_backend.py BACKEND OUTPUT [--identity FILE]

OUTPUT becomes a plain directory backend, which read_backend.py reads. Without an identity file,
`age` asks for the passphrase. The format is in src/docs/reference/encryption-format.md.
It needs the folder `rescue` beside it. It goes on past damage, names it, and then exits with 6.
"""

import argparse
import base64
import hashlib
import hmac
import json
import re
import struct
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# The scripts may be among a package's documentation.
sys.dont_write_bytecode = True

from rescue import encoded
from rescue.car import pack_files, read_around_damage, search_sections, walk_sections
from rescue.cids import Cid, parse_cid
from rescue.report import Report

Json = dict[str, Any]

report = Report()


def decrypt(data: bytes, identity: str) -> bytes | None:
    plaintext, is_complete = encoded.decrypt(data, identity)
    return plaintext if is_complete else None


def decode_envelope(file: bytes, epoch: Json) -> bytes | None:
    """Returns the records in a journal envelope, or None if it is damaged."""
    frame = decrypt(file, epoch["classic"]) or decrypt(file, epoch["post_quantum"])
    return encoded.decompress(frame)[0] if frame else None


def key_files(backend: Path) -> Iterator[Json]:
    for path in sorted(backend.glob("packs/keys-*.json")):
        try:
            line, checksum = path.read_bytes().splitlines()
            if hashlib.sha256(line).hexdigest().encode() != checksum:
                raise ValueError("it fails its checksum")
            yield json.loads(json.loads(line)["body"])
        except (OSError, ValueError, LookupError):
            report.warn(f"{path.name} is damaged")


def unlock(files: list[Json], identity: str | None) -> tuple[list[Json], int]:
    """Returns the key epochs, and the oldest one that the backend accepts."""
    for file in sorted(files, key=lambda file: -file["revision"]):
        slots: list[Json] = [*file["slots"], {"identity": None, "keyring": file["current"]}]
        for slot in slots:
            key = identity
            if key is None and slot["identity"]:
                key = encoded.run(["age", "--decrypt"], base64.b64decode(slot["identity"]))[0].decode()
            if key and (keyring := decrypt(base64.b64decode(slot["keyring"]), key)):
                return json.loads(keyring)["epochs"], file["oldest_epoch"]
    sys.exit("the passphrase or key opens no slot; post-quantum keys need age 1.3")


def mac(epoch: Json, purpose: str, data: bytes) -> bytes:
    return hmac.digest(epoch["secret"].encode(), purpose.encode() + b"\0" + data, "sha256")


def decode_pack(path: Path, epochs: list[Json]) -> bytes:
    """Returns as much of a pack's CAR as is intact."""
    stem, key, *_ = path.name.split(".")
    spare = path.with_name(f"start-{stem}")
    spare_start = read_around_damage(spare) if spare.exists() else b""
    data = read_around_damage(path)

    is_decrypted = is_decompressed = True
    if path.suffix == ".age":
        identities = [epoch[kind] for epoch in epochs if epoch["id"] == key for kind in ("classic", "post_quantum")]
        data, is_decrypted = encoded.decrypt_pack(data, spare_start, identities)
    if path.suffix in (".age", ".zst"):
        data, is_decompressed = encoded.decompress_pack(data, spare_start)
    if not (is_decrypted and is_decompressed):
        report.lose(f"{path.name} is damaged; {len(data)} bytes of it were read")
    return data


def copy_packs(backend: Path, output: Path, epochs: list[Json]) -> list[Cid]:
    """Writes each pack as a CAR, and returns the CIDs of the blocks in them."""
    cids: list[Cid] = []
    for path in pack_files(backend):
        try:
            data = decode_pack(path, epochs)
        except OSError as error:
            report.lose(f"{path.name} cannot be read: {error}")
            continue

        copy = output / "packs" / (path.name if path.suffix == ".parquet" else f"{path.name.split('.')[0]}.car")
        copy.write_bytes(data)
        if copy.suffix == ".car":
            try:
                sections = walk_sections(copy)
            except ValueError:
                sections = list(search_sections(copy))
            cids.extend(section.cid for section in sections)
    return cids


def copy_file(source: Path, output: Path) -> None:
    try:
        data = read_around_damage(source)
    except OSError as error:
        report.lose(f"{source.name} cannot be read: {error}")
        return
    output.parent.mkdir(parents=True, exist_ok=True)
    output.write_bytes(data)


def target_of(name: str, value: str, cids: list[Cid], epochs: list[Json]) -> Cid | None:
    """An encrypted value starts with an HMAC of the name and its target, which is a stored block."""
    try:
        nonce = parse_cid(value).multihash.digest[:12]
    except ValueError:
        return None
    found = (cid for epoch in epochs for cid in cids if mac(epoch, f"name {name}", cid.encode())[:12] == nonce)
    return next(found, None)


def records_of(segment: bytes, epochs: list[Json], accepts_plaintext: bool) -> Iterator[bytes]:
    """Goes on after damage. read_backend.py notices the gap, unless another backend fills it."""
    starts = re.compile(b"CAIRNENC|CAIRNJNL" if accepts_plaintext else b"CAIRNENC")
    at = 0
    while (found := starts.search(segment, at)) and found.start() + 56 <= len(segment):
        at = found.start()
        if found[0] == b"CAIRNJNL":
            end = at + 56 + sum(struct.unpack_from("<3I", segment, at + 44))
            is_intact = hashlib.sha256(segment[at + 40 : end]).digest() == segment[at + 8 : at + 40]
            records = segment[at:end] if is_intact else None
        else:
            key, tag, length = struct.unpack_from("<8s32sI", segment, at + 8)
            end = at + 52 + length
            file = segment[at + 52 : end]
            epoch = next((epoch for epoch in epochs if epoch["id"].encode() == key), None)
            records = decode_envelope(file, epoch) if epoch and mac(epoch, "journal", file) == tag else None

        if records:
            yield records
        else:
            report.warn("the journal has an incomplete record")
        at = end if records else at + 1


def main() -> None:
    parser = argparse.ArgumentParser(description="decrypt a backend without Cairn")
    parser.add_argument("backend", type=Path)
    parser.add_argument("output", type=Path)
    parser.add_argument("--identity", type=Path, help="the recovery key, or an age key that has a slot")
    options = parser.parse_args()
    backend, output = options.backend, options.output
    files = list(key_files(backend))
    if not files and any(pack.suffix == ".age" for pack in pack_files(backend)):
        sys.exit(f"{backend} has no intact key file; copy packs/keys-1.json from another backend of the volume")
    identity = options.identity.read_text() if options.identity else None
    epochs, oldest = unlock(files, identity) if files else ([], 0)
    output.mkdir(mode=0o700)
    for folder in ("packs", "journal"):
        (output / folder).mkdir()
    for path in [*backend.glob("cairn-backend*.json"), *backend.glob("blocks/*/*")]:
        copy_file(path, output / path.relative_to(backend))

    # New blocks first: the manifests that are kept are recent.
    cids = copy_packs(backend, output, epochs)[::-1]
    cids += [parse_cid(path.name) for path in backend.glob("blocks/*/bafkrei*")]
    accepted = [epoch for epoch in reversed(epochs) if epoch["number"] >= oldest]
    for path in backend.glob("names/volumes/*/manifest-*"):
        copy = output / path.relative_to(backend)
        copy_file(path, copy)
        value = copy.read_text(errors="replace").strip() if copy.exists() else ""
        is_plain = oldest == 0 and len(value) < 64
        target = value if is_plain else target_of(str(path.relative_to(backend / "names")), value, cids, accepted)
        if not target:
            report.warn(f"{path.name} is damaged, or its manifest is missing")
        # An empty name tells read_backend.py that a checkpoint is lost.
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(f"{target or ''}\n")

    for path in backend.glob("journal/*"):
        copy = output / path.relative_to(backend)
        copy_file(path, copy)
        if copy.exists():
            copy.write_bytes(b"".join(records_of(copy.read_bytes(), accepted, oldest == 0)))
    sys.exit(report.exit_code())


if __name__ == "__main__":
    main()
