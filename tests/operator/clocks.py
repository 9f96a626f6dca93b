"""The clocks that Cairn sees, which the test moves on by days."""

import glob
import mmap
import time
from pathlib import Path

from system import require, run


class Calendar:
    """The date, which libfaketime moves."""

    def __init__(self, path):
        self.path = path and Path(path)

    def offset(self):
        return int(self.path.read_text()) if self.path and self.path.exists() else 0

    def now(self):
        return time.time() + self.offset()

    def advance(self, days):
        staged = self.path.with_suffix(".new")
        staged.write_text(f"+{self.offset() + days * 86400}\n")
        staged.rename(self.path)

    def environment(self):
        """Returns the libraries and the variables that make a command see this date."""
        if not self.path:
            return [], []
        if not self.path.exists():
            self.advance(0)
        libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1") or glob.glob("/usr/lib*/faketime/libfaketimeMT.so.1")
        require(libraries, "libfaketime is missing; run scripts/setup")
        return libraries[:1], [f"FAKETIME_TIMESTAMP_FILE={self.path}", "FAKETIME_CACHE_DURATION=1",
                               "DONT_FAKE_MONOTONIC=1", "NO_FAKE_STAT=1"]


class MountedTime:
    """The monotonic clock, by which restore points age and periodic work falls due."""

    def __init__(self, home):
        self.library = home / "mounted_time.so"
        self.path = home / "mounted_time"
        run("cc", "-shared", "-fPIC", "-O", "-o", self.library, Path(__file__).with_name("mounted_time.c"), "-ldl")
        self.path.write_bytes(bytes(8))
        with open(self.path, "r+b") as file:
            self.offset = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")

    def advance(self, seconds):
        self.offset[0] += seconds

    def environment(self):
        return [self.library], [f"MOUNTED_TIME_FILE={self.path}"]


def prefix(*clocks):
    """Returns the words that make a command see these clocks."""
    environments = [clock.environment() for clock in clocks]
    libraries = [str(library) for found, _ in environments for library in found]
    return ["env", f"LD_PRELOAD={':'.join(libraries)}", *(word for _, words in environments for word in words)]
