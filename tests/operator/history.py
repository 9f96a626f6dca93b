"""What Cairn has claimed about earlier states, which must stay true in every later state."""

import dataclasses
import hashlib
import os
import time
from datetime import datetime

from system import Violation, require

# Seconds for which the kernel may still show a point that has been removed.
LISTING_DELAY = 2


class WholeClaims:
    """For each backend, the latest moment that the status has said it restores in full."""

    def __init__(self):
        self.moments = {}
        # The times at which the programs' floors were read, oldest first, with those floors.
        self.samples = []

    def sample(self, floors, now):
        self.samples.append((now, floors))

    def observe(self, status):
        for backend in status["safety"]["backends"]:
            if backend.get("whole"):
                moment = datetime.fromisoformat(backend["whole"]["time"]).timestamp()
            elif "whole" not in backend and backend["complete"]:
                # Release 95125673 names no moment.
                moment = 0
            else:
                continue
            self.moments[backend["id"]] = max(moment, self.moments.get(backend["id"], 0))

    def forget(self):
        self.moments.clear()

    def floors_of(self, name):
        """Returns what the programs had been promised at the backend's moment."""
        earlier = [floors for time, floors in self.samples if time <= self.moments[name]]
        return earlier[-1] if earlier else self.samples[0][1]

    def limit(self, floors):
        """After a crash, the programs go on from `floors`."""
        self.samples = [(time, [list(map(min, old, new)) for old, new in zip(sampled, floors, strict=True)])
                        for time, sampled in self.samples]


def digests(top):
    """Returns the digest of each file below `top`, or the error that reading it gave."""
    found = {}

    def fail(error):
        raise Violation(f"{top} cannot be listed: {error}")

    for folder, _, names in os.walk(top, onerror=fail):
        for name in names:
            path = os.path.join(folder, name)
            try:
                with open(path, "rb") as file:
                    found[os.path.relpath(path, top)] = hashlib.file_digest(file, "sha256").digest()
            except OSError as error:
                found[os.path.relpath(path, top)] = error
    return found


@dataclasses.dataclass
class SavedState:
    files: dict
    # It is a snapshot or is held, so the policy applies to it.
    is_pinned: bool = False
    is_replicated: bool = False
    # The test has destroyed what may have been the only copy of some of its files.
    is_excused: bool = False


class SavedStates:
    """The bytes of some of the restore points and snapshots, by their path in the mount."""

    def __init__(self, mountpoint):
        self.mountpoint = mountpoint
        self.states = {}
        self.checks = 0

    def newest_point(self):
        folder = self.mountpoint / ".restore-points"
        names = [name for name in os.listdir(folder) if name.startswith("auto-")] if folder.exists() else []
        return max(names, key=lambda name: int(name.partition("-")[2]), default=None)

    def is_listed(self, path):
        folder, name = os.path.split(self.mountpoint / path)
        return os.path.exists(folder) and name in os.listdir(folder)

    def has_left_list(self, path):
        """A point leaves the list when it expires, and when a full disk has no space for its data."""
        if self.is_listed(path):
            time.sleep(LISTING_DELAY)
        return not self.is_listed(path)

    def listed(self):
        gone = [path for path in self.states if not self.is_listed(path)]
        for path in gone:
            require(not self.states.pop(path).is_replicated, f"{path} was held, but is no longer listed")
        return sorted(self.states)

    def check(self, path, may_be_unreadable):
        """Compares a state with what was read from it before. The first call only reads it."""
        found = digests(self.mountpoint / path)
        state = self.states.setdefault(path, SavedState(found))
        require(found.keys() == state.files.keys(), f"the names in {path} have changed: {found.keys() ^ state.files.keys()}")
        for name, digest in found.items():
            if isinstance(digest, OSError):
                require(state.is_excused or may_be_unreadable, f"{path} is listed, but {name} gives: {digest}")
            else:
                known = state.files[name]
                require(isinstance(known, OSError) or known == digest, f"{name} in {path} has other bytes than before")
                state.files[name] = digest
        self.checks += 1
        return state

    def check_unless_expired(self, path, may_be_unreadable):
        """An automatic point may expire while it is being read."""
        try:
            self.check(path, may_be_unreadable)
        except Violation:
            is_pinned = path in self.states and self.states[path].is_pinned
            if is_pinned or not self.has_left_list(path):
                raise

    def note_ok(self):
        for state in self.states.values():
            state.is_replicated = state.is_pinned

    def excuse_single_copies(self):
        for state in self.states.values():
            state.is_excused |= not state.is_replicated

    def forget_unreplicated(self):
        """A recovered volume may give their names to other states."""
        self.states = {path: state for path, state in self.states.items() if state.is_replicated}
