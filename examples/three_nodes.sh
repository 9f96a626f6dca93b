#!/bin/bash
# Starts a cluster of three nodes on this machine, kills the leader, and brings it back.
# Needs etcd, FUSE and python3. Usage: examples/three_nodes.sh [CAIRN_BINARY]
set -euo pipefail

cairn=${1:-cairn}
work=$(mktemp -d)

finish() {
    for node in a b c; do
        "$cairn" umount "$work/$node" >/dev/null 2>&1 || fusermount3 -quz "$work/$node" || true
    done
    kill -KILL "${etcd[@]}"
    wait "${etcd[@]}" 2>/dev/null || true
    rm -rf --one-file-system "$work"
}

# Prints the three machines as NAME=ADDRESS:PORT:PEER_PORT, with ports that are free.
machines() {
    python3 -c '
import socket
held = [socket.create_server(("127.0.0.1", 0)) for _ in range(6)]
for name in "abc":
    print("%s=127.0.0.1:%d:%d" % (name, *(held.pop().getsockname()[1] for _ in range(2))))'
}

retry() {
    local end=$((SECONDS + 180))
    until "$@" >"$work/attempt" 2>&1; do
        [ "$SECONDS" -lt "$end" ] || { cat "$work/attempt" >&2; return 1; }
        sleep 0.5
    done
}

# On real machines, each runs this command and an etcd member. mount.sh adds -o nosuid,nodev.
start() {
    mkdir -p "$work/$1"
    CAIRN=$cairn sh "$work/certs/$1/mount.sh" "$work/$1" --volume "$work/$1.volume" --store "$work/$1.store"
}

# Writes a file on whichever node leads, and sets $leader.
write() {
    for leader in a b c; do
        mountpoint -q "$work/$leader" && dd of="$work/$leader/$1" conv=fsync <<<"$2" && return
    done
}

mapfile -t hosts < <(machines)
"$cairn" cluster certs --dir "$work/certs" --name lab --in-place "${hosts[@]}"
etcd=()
for node in a b c; do
    sh -ac '. "$0"; exec etcd' "$work/certs/$node/etcd.env" >"$work/$node.etcd.log" 2>&1 &
    etcd+=($!)
done
trap finish EXIT
retry sh "$work/certs/a/etcdctl.sh" endpoint health

for node in a b c; do start "$node"; done
retry "$cairn" cluster status "$work/a" --check
"$cairn" cluster status "$work/a"
retry write before "written before the failover"

dead=$leader
printf '\nKilling node %s and its store.\n' "$dead"
kill -KILL "$(cut -d' ' -f1 "$work/$dead.volume/lock")"
fusermount3 -uz "$work/$dead"
retry write after "written after the failover"
"$cairn" cluster status "$work/$leader"

printf '\nNode %s returns, and catches up.\n' "$dead"
start "$dead"
retry "$cairn" cluster status "$work/$dead" --check
"$cairn" cluster status "$work/$dead"
grep -x "written before the failover" "$work/$dead/before"
grep -x "written after the failover" "$work/$dead/after"
