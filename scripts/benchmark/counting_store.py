"""An S3 server on loopback that holds terabytes of packs without storing them, and counts its traffic.

It is a fake: it checks no signatures, and keeps written objects in memory. Each synthetic pack has one file,
and is built when it is read. The leaves differ only in their last bytes, so their true CIDs are cheap to
compute. The digest in a pack's name is not that of its bytes, and an encrypted pack lacks the optional CAR index.
"""

import base64
import bisect
import hashlib
import json
import random
import re
import socket
import struct
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol
from urllib.parse import parse_qsl, unquote, urlsplit

MIB = 1 << 20
# A million files have 10 TiB.
FILE_BYTES = 10_995_117
LEAF_SIZES = [MIB] * (FILE_BYTES // MIB) + [FILE_BYTES % MIB]
FILLER = random.Random(1).randbytes(MIB)
TAG = struct.Struct("<QQ")
FILLER_HASHES = {size: hashlib.sha256(FILLER[: size - TAG.size]) for size in set(LEAF_SIZES)}
RAW, DAG_PB = b"\x01\x55\x12\x20", b"\x01\x70\x12\x20"
CAR_PRAGMA = bytes.fromhex("0aa16776657273696f6e02")
CAR_DATA_OFFSET = 51
DIGEST_BYTES = 32
FIRST_PACK_MS = 1_700_000_000_000
# They fill one object of the stored index.
INDEXED_PACKS = 3500
MODIFIED = "Tue, 14 Nov 2023 22:13:20 GMT"
Part = bytes | memoryview
Block = tuple[bytes, list[Part]]
Response = tuple[int, dict[str, str], bytes]


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def base32(data: bytes) -> str:
    return base64.b32encode(data).decode().lower().rstrip("=")


def cbor(major: int, number: int, data: bytes = b"") -> bytes:
    if number < 24:
        return bytes([major << 5 | number]) + data
    power = next(power for power in range(4) if number < 1 << (8 << power))
    return bytes([major << 5 | 24 + power]) + number.to_bytes(1 << power, "big") + data


def cbor_map(entries: dict[str, bytes]) -> bytes:
    """The keys must be in DAG-CBOR's order: by length, then by their bytes."""
    return cbor(5, len(entries), b"".join(cbor(3, len(key), key.encode()) + value for key, value in entries.items()))


UNIXFS = b"\x08\x02\x18" + varint(FILE_BYTES) + b"".join(b"\x20" + varint(size) for size in LEAF_SIZES)
LINK_ENDS = {size: b"\x12\x00\x18" + varint(size) for size in LEAF_SIZES}


@dataclass(frozen=True)
class SyntheticFile:
    number: int

    def leaves(self) -> Iterator[Block]:
        for index, size in enumerate(LEAF_SIZES):
            tag = TAG.pack(self.number, index)
            digest = FILLER_HASHES[size].copy()
            digest.update(tag)
            yield RAW + digest.digest(), [memoryview(FILLER)[: size - TAG.size], tag]

    def data(self) -> bytes:
        return b"".join(part for _, parts in self.leaves() for part in parts)

    def blocks(self) -> list[Block]:
        """Returns the CID and the bytes of each leaf, and then of the root."""
        leaves = list(self.leaves())
        links = (b"\x0a\x24" + cid + LINK_ENDS[size] for (cid, _), size in zip(leaves, LEAF_SIZES, strict=True))
        node = b"".join(b"\x12" + varint(len(link)) + link for link in links) + b"\x0a" + varint(len(UNIXFS)) + UNIXFS
        return [*leaves, (DAG_PB + hashlib.sha256(node).digest(), [node])]


def sections(backend: uuid.UUID, blocks: list[Block]) -> list[list[Part]]:
    """Returns the start of a CAR pack, and then the section of each block."""
    sizes = [sum(map(len, parts)) for _, parts in blocks]
    rows = b"".join(b"\x82" + cbor(2, len(cid), cid) + cbor(0, size) for (cid, _), size in zip(blocks, sizes, strict=True))
    label = cbor_map({"id": cbor(2, 16, blocks[0][0][-16:]), "blocks": cbor(4, len(blocks), rows), "format": cbor(0, 1),
                      "backend": cbor(2, 16, backend.bytes), "created": cbor(0, FIRST_PACK_MS // 1000)})
    root = RAW + hashlib.sha256(label).digest()
    header = cbor_map({"roots": b"\x81\xd8\x2a" + cbor(2, len(root) + 1, b"\0" + root), "version": cbor(0, 1)})
    start = varint(len(header)) + header + varint(len(root) + len(label)) + root + label
    body: list[list[Part]] = [[varint(len(cid) + size) + cid, *parts] for (cid, parts), size in zip(blocks, sizes, strict=True)]
    length = len(start) + sum(len(part) for section in body for part in section)
    return [[CAR_PRAGMA + bytes(16) + struct.pack("<QQQ", CAR_DATA_OFFSET, length, CAR_DATA_OFFSET + length), start], *body]


def car_index(sections: list[list[Part]]) -> bytes:
    """Returns the `MultihashIndexSorted` that follows these sections."""
    start = bytes(sections[0][1])
    label_offset = 1 + start[0]
    rows = [(start[start.index(RAW, label_offset) + len(RAW) :][:DIGEST_BYTES], label_offset)]
    offset = len(start)
    for section in sections[1:]:
        rows.append((bytes(section[0][-DIGEST_BYTES:]), offset))
        offset += sum(map(len, section))
    bucket = b"".join(digest + struct.pack("<Q", offset) for digest, offset in sorted(rows))
    return varint(0x0401) + struct.pack("<IQIIQ", 1, 0x12, 1, DIGEST_BYTES + 8, len(bucket)) + bucket


def index_row_ends() -> list[bytes]:
    """Returns what follows the digest in each index row of a pack: the codec, the offset and the length."""
    blocks = SyntheticFile(0).blocks()
    whole = b"".join(Plain().stream(sections(uuid.UUID(int=0), blocks)))
    return [struct.pack("<BII", 1 if cid.startswith(RAW) else 2, whole.rindex(varint(len(cid) + size) + cid)
                        + len(varint(len(cid) + size)) + len(cid), size)
            for cid, size in ((cid, sum(map(len, parts))) for cid, parts in blocks)]


def cut(parts: list[Part], start: int, end: int) -> bytes:
    pieces = []
    for part in parts:
        pieces.append(part[max(start, 0) : max(end, 0)])
        start -= len(part)
        end -= len(part)
    return b"".join(pieces)


class Encoding(Protocol):
    """The stored form of packs and of the head."""

    extension: str

    def stream(self, sections: list[list[Part]]) -> list[Part]: ...
    def length(self, stream: list[Part]) -> int: ...
    def read(self, stream: list[Part], start: int, end: int) -> bytes: ...
    def sign(self, backend: uuid.UUID, head: str) -> str: ...


class Plain:
    extension = "car"

    def stream(self, sections: list[list[Part]]) -> list[Part]:
        return [*(part for section in sections for part in section), car_index(sections)]

    def length(self, stream: list[Part]) -> int:
        return sum(map(len, stream))

    def read(self, stream: list[Part], start: int, end: int) -> bytes:
        return cut(stream, start, end)

    def sign(self, backend: uuid.UUID, head: str) -> str:
        return head.partition("\n")[0]


def with_checksum(line: str) -> str:
    return f"{line}\n{hashlib.sha256(line.encode()).hexdigest()}\n"


def refusal(status: int, code: str) -> Response:
    return status, {}, f"<Error><Code>{code}</Code></Error>".encode()


class CountingStore:
    """Serves one bucket. `take` returns the `requests`, and the bytes of the bodies `up` and `down`."""

    def __init__(self) -> None:
        self.round_trip = 0.0
        # A number stands for the pack of that file.
        self.objects: dict[str, bytes | int] = {}
        self.keys: list[str] = []
        self.backend = uuid.UUID(int=0)
        self.encoding: Encoding = Plain()
        self.pack_bytes = 0
        self.counts: Counter[str] = Counter()
        self.lock = threading.Lock()
        server = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{server.getsockname()[1]}"
        threading.Thread(target=self.accept, args=(server,), daemon=True).start()

    def pack_name(self, number: int) -> str:
        return f"{FIRST_PACK_MS + number:015}-{base32(number.to_bytes(32, 'little'))}.{self.encoding.extension}"

    def pack_path(self, number: int) -> str:
        """Returns the key of a pack below `packs`."""
        return self.pack_name(number)

    def stream(self, blocks: list[Block]) -> list[Part]:
        return self.encoding.stream(sections(self.backend, blocks))

    def add_packs(self, prefix: str, count: int) -> Iterator[str]:
        """Adds packs and their stored index to an unused backend. Yields the input of `synthetic_files`."""
        marker = self.objects[f"{prefix}/cairn-backend.json"]
        assert isinstance(marker, bytes)
        self.backend = uuid.UUID(re.findall(r"[0-9a-f-]{36}", marker.decode())[0])
        self.pack_bytes = self.encoding.length(self.stream(SyntheticFile(0).blocks()))
        ends = index_row_ends()
        index = []
        for first in range(0, count, INDEXED_PACKS):
            numbers = range(first, min(first + INDEXED_PACKS, count))
            data = bytearray(b"cairn index 1\n")
            for number in numbers:
                name, blocks = self.pack_path(number), SyntheticFile(number).blocks()
                self.objects[f"{prefix}/packs/{name}"] = number
                data += bytes([len(name)]) + name.encode() + struct.pack("<QI", self.pack_bytes, len(blocks))
                data += b"".join(cid[len(RAW) :] + end for (cid, _), end in zip(blocks, ends, strict=True))
                root, [node] = blocks[-1]
                yield f"b{base32(root)} {FILE_BYTES} {FILE_BYTES + len(node)} {len(blocks)}\n"
            name, cid = f"index-{self.pack_name(first)}", RAW + hashlib.sha256(data).digest()
            stream = self.stream([(cid, [bytes(data)])])
            stored = self.objects[f"{prefix}/packs/{name}"] = self.encoding.read(stream, 0, self.encoding.length(stream))
            index.append({"name": name, "bytes": len(stored), "cid": f"b{base32(cid)}", "packs": len(numbers)})
        head = with_checksum(json.dumps({"format": 1, "generation": 1, "index": index}))
        self.objects[f"{prefix}/packs/head"] = with_checksum(self.encoding.sign(self.backend, head)).encode()
        self.keys = sorted(self.objects)

    def take(self) -> Counter[str]:
        with self.lock:
            counts, self.counts = self.counts, Counter()
        return counts

    def accept(self, server: socket.socket) -> None:
        while True:
            threading.Thread(target=self.serve, args=(server.accept()[0],), daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(ConnectionError), client, client.makefile("rb") as requests:
            while first := requests.readline():
                method, target, _ = first.decode().split()
                lines = (line.decode().partition(":") for line in iter(lambda: requests.readline().strip(), b""))
                headers = {name.lower(): value.strip() for name, _, value in lines}
                if "expect" in headers:
                    client.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
                body = requests.read(int(headers.get("content-length", 0)))
                with self.lock:
                    status, fields, data = self.respond(method, target, headers, body)
                    fields.setdefault("content-length", str(len(data)))
                    data = b"" if method == "HEAD" else data
                    self.counts.update(requests=1, up=len(body), down=len(data))
                if delay := self.delay(data):
                    time.sleep(delay)
                head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
                client.sendall(f"HTTP/1.1 {status} -\r\n{head}\r\n".encode() + data)

    def delay(self, body: bytes) -> float:
        """Returns the seconds that a response with this body takes."""
        return self.round_trip

    def etag(self, key: str) -> str:
        stored = self.objects[key]
        return f'"{stored if isinstance(stored, int) else hash(stored):x}"'

    def length(self, key: str) -> int:
        stored = self.objects[key]
        return self.pack_bytes if isinstance(stored, int) else len(stored)

    def respond(self, method: str, target: str, headers: dict[str, str], body: bytes) -> Response:
        address = urlsplit(target)
        key = unquote(address.path)[1:].partition("/")[2]
        if method == "POST":
            return self.delete(re.findall(r"<Key>(.*?)</Key>", body.decode()))
        if method == "DELETE":
            self.delete([key])
            return 204, {}, b""
        if not key:
            return self.listing(dict(parse_qsl(address.query)))
        etag = self.etag(key) if key in self.objects else None
        if etag is None and method != "PUT":
            return refusal(404, "NoSuchKey")
        if headers.get("if-match", etag) != etag:
            return refusal(412, "PreconditionFailed")
        if etag and headers.get("if-none-match") in ("*", etag):
            return refusal(412, "PreconditionFailed") if method == "PUT" else (304, {}, b"")
        if method != "PUT":
            return self.read(key, method, headers.get("range"))
        if etag is None:
            bisect.insort(self.keys, key)
        self.objects[key] = body
        echoed = {name: value for name, value in headers.items() if name == "x-amz-checksum-crc32c"}
        return 200, {"etag": self.etag(key), **echoed}, b""

    def read(self, key: str, method: str, wanted: str | None) -> Response:
        stored, length = self.objects[key], self.length(key)
        fields = {"etag": self.etag(key), "last-modified": MODIFIED}
        if method == "HEAD":
            return 200, {**fields, "content-length": str(length)}, b""

        def part(start: int, end: int) -> bytes:
            if isinstance(stored, bytes):
                return stored[start:end]
            return self.encoding.read(self.stream(SyntheticFile(stored).blocks()), start, end)

        if not wanted:
            return 200, fields, part(0, length)
        first, last = wanted.removeprefix("bytes=").split("-")
        start, end = int(first), min(int(last or length) + 1, length)
        if start >= length:
            return refusal(416, "InvalidRange")
        return 206, {**fields, "content-range": f"bytes {start}-{end - 1}/{length}"}, part(start, end)

    def delete(self, keys: list[str]) -> Response:
        for key in keys:
            if self.objects.pop(key, None) is not None:
                del self.keys[bisect.bisect_left(self.keys, key)]
        deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        return 200, {}, f"<DeleteResult>{deleted}</DeleteResult>".encode()

    def listing(self, query: dict[str, str]) -> Response:
        """Lists recursively, whatever the delimiter is."""
        prefix, most = query.get("prefix", ""), int(query.get("max-keys", 1000))
        after = query.get("continuation-token") or query.get("start-after", "")
        start = max(bisect.bisect_left(self.keys, prefix), bisect.bisect_right(self.keys, after))
        keys = [key for key in self.keys[start : start + most + 1] if key.startswith(prefix)]
        entries = "".join(f"<Contents><Key>{key}</Key><Size>{self.length(key)}</Size><ETag>{self.etag(key)}</ETag>"
                          "<LastModified>2023-11-14T22:13:20Z</LastModified></Contents>" for key in keys[:most])
        end = "<IsTruncated>false</IsTruncated>"
        if len(keys) > most:
            end = f"<IsTruncated>true</IsTruncated><NextContinuationToken>{keys[most - 1]}</NextContinuationToken>"
        return 200, {}, f"<ListBucketResult>{end}{entries}</ListBucketResult>".encode()
