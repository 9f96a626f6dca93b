#!/usr/bin/env bash
# Reads the first two releases' golden files with an aarch64 binary under qemu-user, and writes to their volumes.
# usage: tests/install/arm64.sh AARCH64_BINARY   (as root)
# shellcheck source=tests/install/sandbox.sh
. "$(dirname "$0")/sandbox.sh"

# Without binfmt_misc, the binary cannot run itself again: to set these, or to go into the background.
export MALLOC_ARENA_MAX=2 MALLOC_MMAP_THRESHOLD_=262144 MALLOC_TRIM_THRESHOLD_=1048576
cairn() { qemu-aarch64 -L /usr/aarch64-linux-gnu "$scratch/built" "$@"; }

# start VOLUME [OPTIONS]
start() {
    rm -f "$1/control.sock"
    # Further threads need FUSE_DEV_IOC_CLONE, which qemu-user lacks.
    cairn config set mount.threads=1 --volume "$1"
    cairn mount mnt --foreground --volume "$@" &
    wait_until test -S "$1/control.sock"
}
stop() {
    cairn umount mnt
    wait $!
}
check_contents() {
    [ "$(cat "$1"/{folder/small,folder/link,symlink,empty})" = $'small\nsmall\nsmall' ]
    cmp "$1/large" /srv/large
    { head -c 3M /dev/zero && printf end; } | cmp "$1/sparse" -
}
check_tree() {
    check_contents "$1"
    [ "$(stat -c '%a %.9Y' "$1/large")" = '640 1234567890.123456789' ]
    [ "$(getfattr --only-values -n user.note "$1/large")" = kept ]
    [ "$1/folder/link" -ef "$1/folder/small" ]
}
# unpack ARCHIVE: the fixtures' settings name this directory.
unpack() {
    cd /
    rm -rf /srv/cairn
    mkdir -p /srv/cairn/mnt
    cd /srv/cairn
    tar --no-same-owner -xzf "$fixtures/$1.tar.gz"
}

# check_release COMMIT ROOT_CID SCHEME:BACKEND...
check_release() {
    local backend other keys
    fixtures=$scratch/source/golden/release-$1
    unpack unmounted
    start volume
    check_tree mnt
    check_tree mnt/.snapshots/first
    [[ $(cairn cid mnt) == "$2"* ]]
    cat /srv/large >mnt/written
    [ "$(getfattr --only-values -n user.cairn.cid mnt/written)" = "$(getfattr --only-values -n user.cairn.cid mnt/large)" ]
    gunzip <"$fixtures/export.car.gz" >export.car
    cairn import export.car mnt/tree
    check_contents mnt/tree
    stop
    cairn fsck --deep --volume volume

    unpack killed
    start volume --take-over
    check_tree mnt
    [ "$(cat mnt/synced-small)" = synced ]
    stop

    for backend in "${@:3}"; do
        unpack unmounted
        for other in volume "${@:3}"; do
            [ "$other" = "$backend" ] || rm -r "${other#*:}"
        done
        keys=()
        [ "$backend" != file:encrypted ] || keys=(--identity recovery-key.txt)
        cairn recover --from "${backend%:*}://$PWD/${backend#*:}" --volume recovered "${keys[@]}"
        start recovered --read-only
        check_tree mnt
        stop
    done
}

python3 -c 'import sys; sys.stdout.buffer.writelines(bytes([(n * 7 + 1) % 251]) * 4096 for n in range(640))' >/srv/large
check_release 37b5821 bafybeihfufh7ah4gfjfrozbrozagvz4ou7a22n7zaqgw4vmpvaitxlizo4 file:directory car:car parquet:parquet
check_release 00105881 bafybeiagq4j2v77lc7zawrap3vcz44uficvc5rpx4lz7joltbg4k5tmx24 file:{directory,compressed,encrypted}
unpack backups
cairn backup restore --from backups-plain --to plain
check_contents plain
cairn backup restore --from backups-key --identity identity.txt --to decrypted
check_contents decrypted
echo 'the aarch64 binary works'
