"""Tests of the scripts that read a backend without Cairn. scripts/acceptance runs them.

The environment variable CAIRN_BIN names the binary that writes the backends."""

import contextlib
import hashlib
import json
import os
import random
import shutil
import signal
import stat
import subprocess
import sys
import tarfile
import tempfile
import time
import unittest
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
GOLDEN = REPOSITORY / "tests/fixtures/golden"
MIB = 1 << 20


def tree(top):
    """Returns the type, the mode and the bytes or the target of each path."""
    found = {}
    for path in top.rglob("*"):
        mode = path.lstat().st_mode
        content = None
        if stat.S_ISLNK(mode):
            # Linux cannot set the permissions of a link.
            mode = stat.S_IFLNK
            content = os.readlink(path)
        elif stat.S_ISREG(mode):
            content = hashlib.sha256(path.read_bytes()).hexdigest()
        found[str(path.relative_to(top))] = (mode, content)
    return found


def flip(path, at):
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.chmod(0o600)
    path.write_bytes(data)


def varint(number):
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def field(number, data):
    return varint(number << 3 | 2) + varint(len(data)) + data


class Case(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.work = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.output = self.work / "output"
        self.plain = self.work / "plain"

    def command(self, *words, codes=(0,)):
        done = subprocess.run(words, cwd=self.work, capture_output=True, text=True, errors="replace", check=False,
                              stdin=subprocess.DEVNULL, timeout=300, env=os.environ | {"HOME": str(self.work)})
        self.assertIn(done.returncode, codes, f"{words}: {done.stderr}")
        return done

    def script(self, name, *words, codes=(0,)):
        return self.command(sys.executable, REPOSITORY / "examples" / name, *words, codes=codes)

    def read(self, *words, codes=(0,)):
        shutil.rmtree(self.output, ignore_errors=True)
        return self.script("read_backend.py", *words, "--into", self.output, codes=codes)

    def decrypt(self, *words, codes=(0,)):
        shutil.rmtree(self.plain, ignore_errors=True)
        return self.script("decrypt_backend.py", words[0], self.plain, *words[1:], codes=codes)


class Releases(Case):
    def extract(self, name):
        with tarfile.open(GOLDEN / name) as archive:
            archive.extractall(self.work, filter="tar")

    def test_each_backend_of_each_release(self):
        for release in ("37b5821", "00105881", "95125673", "91adaaaf"):
            shutil.rmtree(self.work)
            self.extract(f"release-{release}/killed.tar.gz")
            for marker in list(self.work.glob("*/cairn-backend.json")):
                with self.subTest(release=release, backend=marker.parent.name):
                    backend = marker.parent
                    if backend.name in ("compressed", "encrypted"):
                        self.decrypt(backend, "--identity", "identity.txt")
                        backend = self.plain

                    self.read(backend)
                    self.assertEqual((self.output / "folder/small").read_text(), "small\n")
                    # The first release has no journal.
                    if release != "37b5821":
                        self.assertEqual((self.output / "synced-small").read_text(), "synced\n")

                    self.read(backend, "--at", "first")
                    self.assertEqual((self.output / "sparse").read_bytes(), bytes(3 * MIB) + b"end")
                    self.assertEqual(os.getxattr(self.output / "large", "user.note"), b"kept")
                    self.assertEqual((self.output / "folder/link").stat().st_nlink, 2)
                    self.assertFalse((self.output / "synced-small").exists())

    def test_last_whole_state(self):
        self.extract("release-91adaaaf/lagging.tar.gz")
        self.read("usb", "--whole")
        self.assertEqual(sorted(tree(self.output)), ["deleted", "kept"])
        expected = b"".join(bytes([(page * 7 + 6) % 251]) * 4096 for page in range(384))
        self.assertTrue((self.output / "deleted").read_bytes() == expected)

    def test_deltas_rebuild_an_open_file(self):
        self.extract("release-95125673/deltas.tar.gz")
        self.assertIn("auto-3", self.script("read_backend.py", "directory", "--history").stdout)
        for point, rounds in (("auto-3", 1), ("auto-4", 2)):
            self.read("directory", "--at", point)
            image = (self.output / "image").read_bytes()
            expected = bytearray(b"".join(bytes([(page * 7 + 4) % 251]) * 4096 for page in range(len(image) // 4096)))
            for leaf in range(0, len(image), MIB):
                for number in range(1, rounds + 1):
                    at = leaf + number * 10_000
                    expected[at : at + 7] = b"round %d" % number
            self.assertTrue(len(image) > 4 * MIB and image == expected, point)


@unittest.skipUnless(os.path.exists("/dev/fuse"), "there is no /dev/fuse")
class Volumes(Case):
    def setUp(self):
        super().setUp()
        self.at = self.work / "mnt"
        self.random = random.Random(1)

    def cairn(self, *words):
        return self.command(os.environ["CAIRN_BIN"], *words).stdout

    def create(self, *backends, options=()):
        urls = [f"--backend=file://{self.work}/{one[0]}?id={one[0]}&domain={one[0]}{one[1:]}" for one in backends]
        policy = f"min=2,target={1 + len(backends)},wait_on=fsync"
        self.cairn("init", "--volume", "volume", "--policy", policy, *urls, *options)

    @contextlib.contextmanager
    def mounted(self, crashes=False):
        self.cairn("mount", self.at, "--mkdir", "--volume", "volume")
        daemon = int((self.work / "volume/lock").read_text().split()[0])
        try:
            yield
        finally:
            if crashes:
                os.kill(daemon, signal.SIGKILL)
                self.command("fusermount3", "-uz", self.at)
            else:
                self.cairn("umount", self.at, "--force")

    def write_files(self, count):
        with self.mounted():
            for number in range(count):
                (self.at / f"f{number:03}").write_bytes(self.random.randbytes(20_000))
            self.cairn("sync", self.at)
            return tree(self.at)

    def assert_names_its_losses(self, done, expected):
        """Returns the lost files."""
        found = tree(self.output)
        lost = expected.keys() - found.keys()
        self.assertEqual(found, {name: expected[name] for name in found})
        self.assertEqual({name for name in expected if f"/{name}: " in done.stderr}, lost)
        self.assertEqual(done.returncode, 6 if lost else 0, done.stderr)
        return lost

    def largest_pack(self, backend):
        return max((self.work / backend).glob("packs/[0-9]*"), key=lambda path: path.stat().st_size)

    def foreign_archive(self):
        """Returns a CAR of one file with an inline leaf and a leaf for each of several hash functions, and that file."""
        hashes = {
            0x00: lambda data: data,
            0x12: lambda data: hashlib.sha256(data).digest(),
            0x13: lambda data: hashlib.sha512(data).digest(),
            0x16: lambda data: hashlib.sha3_256(data).digest(),
            0x56: lambda data: hashlib.sha256(hashlib.sha256(data).digest()).digest(),
            0xB220: lambda data: hashlib.blake2b(data, digest_size=32).digest(),
            0xB260: lambda data: hashlib.blake2s(data).digest(),
        }
        leaves = {}
        for code, function in hashes.items():
            data = self.random.randbytes(20)
            leaves[b"\x01\x55" + varint(code) + varint(len(function(data))) + function(data)] = data

        links = b"".join(field(2, field(1, cid) + field(2, b"") + b"\x18\x14") for cid in leaves)
        node = links + field(1, b"\x08\x02\x18" + varint(20 * len(leaves)) + b"\x20\x14" * len(leaves))
        root = b"\x12\x20" + hashlib.sha256(node).digest()
        header = b"\xa2eroots\x81\xd8\x2a\x58\x23\x00" + root + b"gversion\x01"
        sections = [header, root + node, *(cid + data for cid, data in list(leaves.items())[1:])]
        return b"".join(varint(len(section)) + section for section in sections), b"".join(leaves.values())

    def test_every_kind_of_content(self):
        self.create("b", options=["--profile", "unixfs-v0-2015"])
        archive, content = self.foreign_archive()
        (self.work / "foreign.car").write_bytes(archive)
        with self.mounted():
            folder = self.at / "folder"
            folder.mkdir()
            (folder / os.fsdecode(b"a new\nline \xff")).write_bytes(self.random.randbytes(600_000))
            (folder / "link").symlink_to("nowhere")
            self.cairn("export", folder, "-o", "own.car")
            self.cairn("import", "own.car", self.at / "imported")
            self.cairn("import", "foreign.car", self.at / "foreign")
            self.cairn("quota", "set", folder, "--size", "1GB")
            os.mkfifo(self.at / "pipe", 0o640)
            expected = tree(self.at)
            with (self.at / "image").open("wb") as image:
                image.truncate(1 << 40)
            self.cairn("sync", self.at)

        self.read("b")
        image = (self.output / "image").stat()
        self.assertEqual((image.st_size, image.st_blocks), (1 << 40, 0))
        (self.output / "image").unlink()
        self.assertEqual(tree(self.output), expected)
        self.assertEqual((self.output / "foreign").read_bytes(), content)

    def test_backends_fill_each_others_gaps(self):
        self.create("b", "c")
        expected = self.write_files(60)
        self.read("b")
        for backend, name in (("b", "f010"), ("c", "f020")):
            content = (self.output / name).read_bytes()
            for path in (self.work / backend).rglob("*"):
                if path.is_file() and content in path.read_bytes():
                    flip(path, path.read_bytes().index(content))

        self.assertEqual(self.assert_names_its_losses(self.read("b", codes=[6]), expected), {"f010"})
        self.assertEqual(self.assert_names_its_losses(self.read("b", "c"), expected), set())

    def test_second_copies_replace_damaged_metadata(self):
        self.create("b")
        expected = self.write_files(3)
        backend = self.work / "b"
        tables = [path for path in backend.glob("blocks/*/*") if path.read_bytes().startswith((b"PAR1", b"{"))]
        self.assertGreater(len(tables), 5)
        for path in [*tables, backend / "cairn-backend.json", max(backend.glob("names/volumes/*/manifest-*" + "[0-9]" * 20))]:
            flip(path, 10)
        self.assertEqual(self.assert_names_its_losses(self.read("b"), expected), set())

    def test_damage_in_a_pack_stays_local(self):
        self.create("b", "c&compress=zstd")
        expected = self.write_files(100)
        for backend in "bc":
            pack = self.largest_pack(backend)
            intact = pack.read_bytes()
            pack.chmod(0o600)
            for start in (0, len(intact) // 2):
                pack.write_bytes(intact[:start] + bytes(30_000) + intact[start + 30_000 :])
                self.decrypt(backend, codes=[0, 6])
                lost = self.assert_names_its_losses(self.read(self.plain, codes=[6]), expected)
                self.assertLessEqual(len(lost), 12)

    def test_encrypted_pack_is_read_up_to_its_damage(self):
        self.command("age-keygen", "-o", "identity")
        recipient = self.command("age-keygen", "-y", "identity").stdout.strip()
        self.cairn("init", "--volume", "keys")
        self.cairn("key", "add", "--recipient", recipient, "--volume", "keys")
        shutil.copytree(self.work / "keys/keys", self.work / "volume/keys")
        self.create("b&encrypt=1")
        expected = self.write_files(100)

        pack = self.largest_pack("b")
        flip(pack, 40)
        flip(self.work / "b/packs/keys-1.json", 500)
        self.decrypt("b", "--identity", "identity")
        self.assertEqual(self.assert_names_its_losses(self.read(self.plain), expected), set())

        size = pack.stat().st_size
        flip(pack, size // 2)
        self.assertIn(pack.name, self.decrypt("b", "--identity", "identity", codes=[6]).stderr)
        lost = self.assert_names_its_losses(self.read(self.plain, codes=[6]), expected)
        self.assertLess(len(lost) * 20_000, size * 3 // 4)

    def test_lagging_backend_has_a_whole_state(self):
        self.create("b")
        with self.mounted(crashes=True):
            for name in ("index", "loose"):
                (self.at / name).write_bytes(self.random.randbytes(1_500_000))
            os.setxattr(self.at / "index", "user.state", b"old")
            deadline = time.monotonic() + 120
            while not json.loads(self.cairn("--json", "status", self.at))["safety"]["backends"][0]["complete"]:
                self.assertLess(time.monotonic(), deadline, "the backend does not become complete")
                self.cairn("sync", self.at)
            self.cairn("sync", self.at)
            whole = tree(self.at)

            self.cairn("queue", "pause", "--backend", "b", "--volume", "volume")
            for name in ("index", "pack"):
                (self.at / name).write_bytes(self.random.randbytes(1_500_000))
            (self.at / "index").chmod(0o600)
            os.setxattr(self.at / "index", "user.state", b"new")
            (self.at / "loose").unlink()
            self.cairn("checkpoint", "--now", self.at)

        newest = self.read("b", codes=[6])
        self.assertIn("/index: rolled back", newest.stderr)
        self.assertIn("/pack: block", newest.stderr)
        self.assertEqual(tree(self.output), {"index": (stat.S_IFREG | 0o600, whole["index"][1])})

        self.assertIn("the last whole state is", self.read("b", "--whole").stderr)
        self.assertEqual(tree(self.output), whole)
        self.assertEqual(os.getxattr(self.output / "index", "user.state"), b"old")


if __name__ == "__main__":
    unittest.main()
