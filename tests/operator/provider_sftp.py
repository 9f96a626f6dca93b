"""A simulated provider that speaks SFTP version 3, behind a stand-in for `ssh`."""

import contextlib
import io
import itertools
import posixpath
import socket
import struct
import sys
import threading
import time

from provider_account import Account

INIT, VERSION, OPEN, CLOSE, READ, WRITE, LSTAT, FSTAT = range(1, 9)
OPENDIR, READDIR, REMOVE, MKDIR = range(11, 15)
STATUS, HANDLE, DATA, NAME, ATTRS = range(101, 106)
EXTENDED, EXTENDED_REPLY = 200, 201
OK, END_OF_FILE, NO_SUCH_FILE, FAILURE, UNSUPPORTED = 0, 1, 2, 4, 8
CREATE_FLAG = 8
SIZE_AND_MODE_FLAGS = 5
FILE_MODE, FOLDER_MODE = 0o100600, 0o40700
EXTENSIONS = [b"posix-rename@openssh.com", b"fsync@openssh.com", b"limits@openssh.com"]
MAX_DATA_BYTES = 255 << 10

# It hands its end of Cairn's socket to the server, and lives for as long as that is served.
SSH = """#!{python} -IS
import os, socket, sys
if "-G" not in sys.argv:
    server = socket.socket(socket.AF_UNIX)
    server.connect("{address}")
    socket.send_fds(server, [b"-"], [0])
    os.close(0)
    os.close(1)
    server.recv(1)
"""


def string(data):
    return struct.pack(">I", len(data)) + data


def status(code):
    return STATUS, struct.pack(">I", code) + string(b"") + string(b"")


class Request(io.BytesIO):
    def number(self, size=4):
        return int.from_bytes(self.read(size), "big")

    def string(self):
        return self.read(self.number())

    def key(self):
        return posixpath.normpath(self.string().decode()).strip("/")


class Sftp(Account):
    def __init__(self, profile, speedup):
        super().__init__(profile, speedup)
        # The key and the data of each open file, and an iterator over the entries of each open folder.
        self.handles = {}
        self.handle_numbers = itertools.count()

    def backend_url(self, prefix, home):
        """The stand-in is written to `home`/bin, which must be first in the PATH."""
        address = home / "sftp.socket"
        if not address.exists():
            server = socket.socket(socket.AF_UNIX)
            server.bind(str(address))
            server.listen()
            threading.Thread(target=self.accept, args=(server,), daemon=True).start()
            (home / "bin").mkdir()
            (home / "bin/ssh").write_text(SSH.format(python=sys.executable, address=address))
            (home / "bin/ssh").chmod(0o755)
        return f"sftp://127.0.0.1/{prefix}?"

    def converse(self, stand_in):
        _, [descriptor], *_ = socket.recv_fds(stand_in, 1, 1)
        client = socket.socket(fileno=descriptor)
        with contextlib.suppress(ConnectionError), stand_in, client, client.makefile("rb") as packets:
            while length := packets.read(4):
                request = Request(packets.read(int.from_bytes(length, "big")))
                kind, identifier = request.number(1), request.read(4)
                with self.lock:
                    reply_kind, reply = self.answer(kind, request)
                    self.counts.update(requests=1, down=len(reply))
                if kind == READDIR:
                    time.sleep(self.profile.page_seconds / self.speedup)
                # In place of an identifier, the first packets have the version of the protocol.
                client.sendall(string(bytes([reply_kind]) + identifier + reply))

    def answer(self, kind, request):
        if kind == INIT:
            return VERSION, b"".join(string(name) + string(b"1") for name in EXTENSIONS)
        if kind == EXTENDED:
            return self.answer_extension(request.string(), request)
        if kind == CLOSE:
            del self.handles[request.string()]
            return status(OK)
        if kind in (READ, WRITE, FSTAT, READDIR):
            return self.answer_for_handle(kind, self.handles[request.string()], request)
        return self.answer_for_path(kind, request.key(), request)

    def answer_extension(self, name, request):
        if name == b"limits@openssh.com":
            return EXTENDED_REPLY, struct.pack(">4Q", 256 << 10, MAX_DATA_BYTES, MAX_DATA_BYTES, 0)
        if name == b"posix-rename@openssh.com":
            source, target = request.key(), request.key()
            if source not in self.objects or not self.is_folder(target.rpartition("/")[0]):
                return status(NO_SUCH_FILE)
            self.move(source, target)
        return status(OK)

    def answer_for_path(self, kind, key, request):
        exists = key in self.objects or self.is_folder(key)
        creates = kind == MKDIR or (kind == OPEN and request.number() & CREATE_FLAG)
        if creates and not self.is_folder(key.rpartition("/")[0]):
            return status(NO_SUCH_FILE)

        if kind == MKDIR:
            self.make_folder(key)
            return status(FAILURE if exists else OK)
        if kind == REMOVE:
            self.delete([key])
            return status(OK if exists else NO_SUCH_FILE)
        if creates:
            self.store(key, b"")
        elif not exists:
            return status(NO_SUCH_FILE)

        if kind == LSTAT:
            return ATTRS, self.attributes(key)
        if kind not in (OPEN, OPENDIR):
            return status(UNSUPPORTED)
        handle = str(next(self.handle_numbers)).encode()
        self.handles[handle] = (key, self.objects.get(key, b"")) if kind == OPEN else iter(self.list_folder(key))
        return HANDLE, string(handle)

    def answer_for_handle(self, kind, opened, request):
        if kind == READDIR:
            page = [key.rstrip("/") for key in itertools.islice(opened, self.profile.page_entries)]
            rows = [string(key.rpartition("/")[2].encode()) + string(b"") + self.attributes(key) for key in page]
            return (NAME, struct.pack(">I", len(rows)) + b"".join(rows)) if rows else status(END_OF_FILE)

        # A file that is deleted while it is open can still be read.
        key, data = opened
        is_synthetic = isinstance(data, int)
        if kind == FSTAT:
            return ATTRS, struct.pack(">IQI", SIZE_AND_MODE_FLAGS, self.pack_bytes if is_synthetic else len(data), FILE_MODE)

        offset = request.number(8)
        if kind == READ:
            end = offset + request.number()
            part = self.read(key, "GET", f"bytes={offset}-{end - 1}") if is_synthetic else (206, {}, data[offset:end])
            return status(END_OF_FILE) if part[0] == 416 or not part[2] else (DATA, string(part[2]))
        new, old = request.string(), self.objects[key]
        self.store(key, old[:offset].ljust(offset, b"\0") + new + old[offset + len(new):])
        return status(OK)

    def attributes(self, key):
        size, mode = (self.length(key), FILE_MODE) if key in self.objects else (0, FOLDER_MODE)
        return struct.pack(">IQI", SIZE_AND_MODE_FLAGS, size, mode)
