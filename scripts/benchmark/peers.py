"""What people would use instead, each installed by its ordinary client."""

import json
import os
import shutil
import sys

from .places import HERE, run, say

PEERS = ["gocryptfs", "rclone", "juicefs", "kubo"]
TOOLS = HERE / "target/tools/peers"
# Program: its module, its package in there, and its build tags.
GO = {
    # Without the clients of the stores and databases that no suite uses.
    "juicefs": ("github.com/juicedata/juicefs@v1.4.1", ".", ",".join(
        f"no{name}" for name in "azure b2 badger bos cifs cos dragonfly gateway gs hdfs ibmcos ks3 mysql nfs "
                                "obs oss pg qingstor qiniu sftp storj swift tikv tos ufile webdav".split())),
    "ipfs": ("github.com/ipfs/kubo@v0.41.0", "./cmd/ipfs", ""),
}
# Program: its package in conda-forge.
CONDA = {"minio": "minio-server", "rclone": "rclone", "restic": "restic"}
DEBIAN = {"age-keygen": "age", "bindfs": "bindfs", "etcd": "etcd-server", "gocryptfs": "gocryptfs", "strace": "strace"}


def program_of(peer):
    return "ipfs" if peer == "kubo" else peer


def install(programs):
    """Installs the newest version of each below target/, or with apt if only Debian has it."""
    TOOLS.mkdir(parents=True, exist_ok=True)
    for program in sorted(set(programs) & {*GO, *CONDA, *DEBIAN}):
        if (TOOLS / program).exists() or program in DEBIAN and shutil.which(program):
            continue
        client = "go" if program in GO else "micromamba" if program in CONDA else "apt-get"
        if not shutil.which(client):
            sys.exit(f"scripts/bench: {program} is installed by {client}, which is missing: install either")
        say(f"installing {program}")
        if program in GO:
            # In the module's own folder: `go install` refuses modules that replace others.
            module, package, tags = GO[program]
            folder = json.loads(run("go", "mod", "download", "-json", module))["Dir"]
            run("go", "build", "-tags", tags, "-o", TOOLS / program, package, cwd=folder)
        elif program in CONDA:
            home = TOOLS / f"conda-{program}"
            run("micromamba", "create", "-q", "-y", "-p", home, "-c", "conda-forge", CONDA[program])
            (TOOLS / program).symlink_to(home / "bin" / program)
        else:
            run(*["sudo"] * (os.geteuid() != 0), "apt-get", "install", "-y", DEBIAN[program])
