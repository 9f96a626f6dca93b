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
    kill "$etcd"
    wait "$etcd" || true
    rm -rf --one-file-system "$work"
}

free_address() {
    python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print("%s:%d" % s.getsockname())'
}

retry() {
    local end=$((SECONDS + 180))
    until "$@" >"$work/attempt" 2>&1; do
        [ "$SECONDS" -lt "$end" ] || { cat "$work/attempt" >&2; return 1; }
        sleep 0.5
    done
}

# On real machines, each runs this command and an etcd member, and node= defaults to the host name.
start() {
    mkdir -p "$work/$1"
    "$cairn" mount "$work/$1" --volume "$work/$1.volume" --store "$work/$1.store" \
        --cluster "etcd://$client/lab?node=$1"
}

# Writes a file on whichever node leads, and sets $leader.
write() {
    for leader in a b c; do
        mountpoint -q "$work/$leader" && dd of="$work/$leader/$1" conv=fsync <<<"$2" && return
    done
}

client=$(free_address)
peer=http://$(free_address)
etcd --name one --data-dir "$work/etcd" --initial-cluster "one=$peer" \
    --listen-client-urls "http://$client" --advertise-client-urls "http://$client" \
    --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" >"$work/etcd.log" 2>&1 &
etcd=$!
trap finish EXIT
retry etcdctl --endpoints "$client" endpoint health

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
