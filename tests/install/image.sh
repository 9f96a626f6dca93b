#!/usr/bin/env bash
# Mounts, writes and recovers in the OCI image, under buildah.
# usage: tests/install/image.sh OCI_ARCHIVE   (as root)
# shellcheck source=tests/install/sandbox.sh
. "$(dirname "$0")/sandbox.sh"

buildah=(buildah --root "$scratch/storage" --runroot "$scratch/run" --storage-driver vfs)
container=$("${buildah[@]}" from -q "oci-archive:$scratch/built")
read -ra default_command < <("${buildah[@]}" inspect --format '{{range .OCIv1.Config.Cmd}}{{.}} {{end}}' "$container" && echo)

cairn() {
    "${buildah[@]}" run --isolation chroot --cap-add CAP_SYS_ADMIN \
        -v /srv/state:/var/lib/cairn -v /mnt/disk-b:/disk-b -v /mnt/disk-c:/disk-c "$container" -- cairn "$@"
}
# The image has no other program, so the files are reached through the daemon's root directory.
start() {
    cairn "${default_command[@]}" &
    wait_until test -S /srv/state/volume/control.sock
    daemon=$(cat /srv/state/volume/lock)
    data=/proc/$daemon/root/data
}
stop() {
    kill -TERM "$daemon"
    wait $!
}

mkdir /srv/state
cp -a "$scratch/source/src/cli" /srv/files
head -c 3000000 /dev/urandom >/srv/files/large
cairn init --backend 'file:///disk-b/b?domain=b' --backend 'file:///disk-c/c?domain=c'
start
cp -a /srv/files "$data/"
cairn sync
wait_until cairn status --check
stop

rm -r /srv/state/volume
cairn recover --from /disk-b/b
start
diff -r /srv/files "$data/files"
stop
echo 'the image works'
