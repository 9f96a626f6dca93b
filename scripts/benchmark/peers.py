"""What people would use instead, each installed by its ordinary client."""

import json
import os
import shutil
import sys

from .places import HERE, run, say

PEERS = ["gocryptfs", "rclone", "juicefs", "kubo"]
TOOLS = HERE / "target/tools/peers"
# Program: its module, and its package in there.
GO = {
    "juicefs": ("github.com/juicedata/juicefs@v1.3.1", "."),
    "ipfs": ("github.com/ipfs/kubo@v0.41.0", "./cmd/ipfs"),
}


def program_of(peer):
    return "ipfs" if peer == "kubo" else peer


def install():
    """Those that are not on the PATH; what Go builds stays below target/."""
    for program in map(program_of, PEERS):
        if shutil.which(program):
            continue
        client = "go" if program in GO else "apt-get"
        if not shutil.which(client):
            sys.exit(f"scripts/bench: {program} is installed by {client}, which is missing: install either")
        say(f"installing {program}")
        if program in GO:
            # In the module's own folder: `go install` refuses modules that replace others.
            module, package = GO[program]
            folder = json.loads(run("go", "mod", "download", "-json", module))["Dir"]
            run("go", "build", "-o", TOOLS / program, package, cwd=folder)
        else:
            run(*["sudo"] * (os.geteuid() != 0), "apt-get", "install", "-y", program)
