"""An account at a simulated provider: its objects, its limits and its bill."""

import bisect
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "scripts"))

from benchmark.counting_store import CountingStore

GB = 1e9
MONTH_DAYS = 30
PACKS_PER_FOLDER = 1000


class Account(CountingStore):
    """Subclasses speak a protocol. The provider's waits are `speedup` times shorter than in its profile.

    Besides those of a counting store, `take` returns the `listed` entries, the `reads` among the requests,
    the `absent` blocks and packs that were to be deleted, and the `dollars` for storage.
    """

    def __init__(self, profile, speedup):
        self.profile = profile
        self.speedup = speedup
        self.day = 0
        # The days on which each object was written, and last used. Synthetic packs begin with day 0.
        self.written_on = Counter()
        self.used_on = Counter()
        # The numbers of the synthetic packs that were read, and that of the last one.
        self.read_packs = set()
        self.last_read_pack = None
        # The folders that were created in each folder. Any other exists only while it has objects.
        self.folders = defaultdict(set)
        self.connections = 0
        self.second = 0
        self.requests_in_second = 0
        super().__init__()

    def pack_path(self, number):
        folder = number // PACKS_PER_FOLDER
        is_flat = self.profile.protocol == "s3" or folder == 0
        return self.pack_name(number) if is_flat else f"f{folder:06}/{self.pack_name(number)}"

    def serve(self, client):
        with self.lock:
            is_refused = self.connections >= self.profile.connections
            self.connections += not is_refused
        if is_refused:
            client.close()
            return

        try:
            self.converse(client)
        finally:
            with self.lock:
                self.connections -= 1

    def converse(self, client):
        super().serve(client)

    def is_throttled(self):
        """Counts a request, and returns whether it exceeds the provider's rate."""
        if self.second != int(time.monotonic()):
            self.second, self.requests_in_second = int(time.monotonic()), 0
        self.requests_in_second += 1
        return self.requests_in_second > self.profile.requests_per_second * self.speedup

    def note_read(self, key):
        self.used_on[key] = self.day
        if isinstance(self.objects[key], int):
            self.last_read_pack = self.objects[key]
            self.read_packs.add(self.last_read_pack)

    def note_write(self, key):
        self.written_on[key] = self.used_on[key] = self.day

    def read(self, key, method, wanted):
        self.counts["reads"] += 1
        if method == "GET":
            self.note_read(key)
        return super().read(key, method, wanted)

    def store(self, key, data):
        if key not in self.objects:
            bisect.insort(self.keys, key)
        self.objects[key] = data
        self.note_write(key)

    def move(self, source, target):
        self.store(target, self.objects[source])
        self.delete([source])

    def delete(self, keys):
        for key in keys:
            if key in self.objects:
                days = max(self.profile.minimum_days - (self.day - self.written_on[key]), 0)
                self.counts["dollars"] += self.length(key) / GB * self.profile.storage_price(0) * days / MONTH_DAYS
            elif "/blocks/" in key or "/packs/" in key:
                self.counts["absent"] += 1
        return super().delete(keys)

    def entries(self, prefix, after="", is_recursive=False):
        """Yields the keys that start with `prefix` and follow `after`. A subfolder stands for all of its keys."""
        at = max(bisect.bisect_left(self.keys, prefix), bisect.bisect_right(self.keys, after))
        while at < len(self.keys) and self.keys[at].startswith(prefix):
            key = self.keys[at]
            slash = -1 if is_recursive else key.find("/", len(prefix))
            if slash < 0:
                yield key
                at += 1
                continue

            if key[:slash + 1] != after:
                yield key[:slash + 1]
            # This character follows the slash.
            at = bisect.bisect_left(self.keys, key[:slash] + "0")

    def make_folder(self, key):
        self.folders[key.rpartition("/")[0]].add(f"{key}/")

    def is_folder(self, key):
        is_created = f"{key}/" in self.folders[key.rpartition("/")[0]]
        return not key or is_created or any(self.entries(f"{key}/"))

    def list_folder(self, key):
        entries = sorted({*self.entries(f"{key}/" if key else ""), *self.folders[key]})
        self.counts["listed"] += len(entries)
        return entries

    def stored_bytes(self):
        with self.lock:
            return sum(map(self.length, self.keys))

    def pass_days(self, days):
        """Bills the storage of these days."""
        with self.lock:
            bytes_by_age = Counter()
            for key in self.keys:
                bytes_by_age[self.day - self.used_on[key]] += self.length(key)

            for day in range(days):
                monthly = sum(size / GB * self.profile.storage_price(age + day) for age, size in bytes_by_age.items())
                monthly += len(self.keys) * self.profile.dollars_per_object_month
                self.counts["dollars"] += monthly / MONTH_DAYS
            self.day += days

    def bill(self, counts):
        """Returns the dollars for what `take` has returned."""
        profile = self.profile
        writes = counts["requests"] - counts["reads"]
        requests = writes * profile.dollars_per_write + counts["reads"] * profile.dollars_per_read
        return counts["dollars"] + requests + counts["down"] / GB * profile.dollars_per_gb_out
