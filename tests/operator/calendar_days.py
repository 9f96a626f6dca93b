"""The date that Cairn sees, which libfaketime moves on by days."""

import glob
import time
from pathlib import Path

from system import require


class Calendar:
    """Only the date moves. With a shifted monotonic clock, the kernel would never end a timed wait."""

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

    def prefix(self):
        """Returns the words that make a command see this date."""
        if not self.path:
            return []
        if not self.path.exists():
            self.advance(0)
        libraries = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1") or glob.glob("/usr/lib*/faketime/libfaketimeMT.so.1")
        require(libraries, "libfaketime is missing; run scripts/setup")
        return ["env", f"LD_PRELOAD={libraries[0]}", f"FAKETIME_TIMESTAMP_FILE={self.path}", "FAKETIME_CACHE_DURATION=1",
                "DONT_FAKE_MONOTONIC=1", "NO_FAKE_STAT=1"]
