"""Runs a shell script at a terminal, as a user who agrees to each plan and accepts each default.

usage: terminal.py SCRIPT
"""

import os
import pty
import re
import sys

ANSWERS = [(rb"Continue\? \[y/N\]", b"y\n"), (rb"\[(y/N|Y/n[^]]*|a path, or N)\]", b"\n")]

pid, terminal = pty.fork()
if pid == 0:
    os.execvp("bash", ["bash", "-euxc", sys.argv[1]])

unanswered = b""
while True:
    try:
        printed = os.read(terminal, 4096)
    except OSError:
        break
    os.write(sys.stdout.fileno(), printed)
    unanswered += printed

    for question, answer in ANSWERS:
        if re.search(question + rb"\r\n$", unanswered):
            os.write(terminal, answer)
            unanswered = b""

sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
