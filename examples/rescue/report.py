"""Tells the user what could not be read."""

import sys

# The exit code of Cairn for damaged data.
EXIT_DAMAGED = 6


class Damaged(Exception):
    """Something is missing or wrong."""


class Report:
    def __init__(self) -> None:
        self.losses = 0

    def warn(self, text: str) -> None:
        """Reports something that may have cost nothing."""
        print(text, file=sys.stderr)

    def lose(self, text: str) -> None:
        """Reports something that the result lacks."""
        self.losses += 1
        self.warn(text)

    def lose_path(self, path: bytes, reason: object) -> None:
        name = path.decode("utf-8", "backslashreplace") or "/"
        printable = "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in name)
        self.lose(f"{printable}: {reason}")

    def exit_code(self) -> int:
        return EXIT_DAMAGED if self.losses else 0
