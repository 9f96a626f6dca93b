# shellcheck shell=bash
# Sourced first by each test here. It runs the test again in mount and PID namespaces, with overlays
# on the system directories, so that the host stays unchanged and a failed step leaves no daemon.
# The test's argument, a file, is then $scratch/built, and the sources are in $scratch/source.
set -euo pipefail
if [ "${1:-}" != --inside ]; then
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    unshare --mount --propagation private --pid --fork --kill-child --mount-proc \
        "$0" --inside "$(realpath "$1")" "$scratch"
    exit
fi
scratch=$3
cd "$(dirname "$0")/../.."
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

# Prints the commands of a page's `<!-- tested -->` blocks, one per line.
tested_commands() {
    awk '/^<!-- tested -->/ { marked = 1 } marked && /^```sh/ { inside = 1; next }
         inside && /^```/ { inside = marked = 0 } inside' "$1" |
        sed -e ':a' -e '/\\$/ { N; s/\\\n *//; ba }' | grep -v '^ *\(#\|$\)'
}

# wait_until COMMAND...
wait_until() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2 && return 1; }
        sleep 0.1
    done
}

chmod 755 "$scratch"
mount -t tmpfs tmpfs "$scratch"
mkdir "$scratch/source"
cp -a README.md CHANGELOG.md LICENSE-* examples src scripts tests/install tests/fixtures/golden "$scratch/source/"
install "$2" "$scratch/built"
# This namespace's copies of other Cairn mounts would keep their daemons from ending.
umount -acil -t fuse.cairn || true
for directory in usr etc var; do
    mkdir "$scratch/$directory"{,.work}
    mount -t overlay overlay -o "lowerdir=/$directory,upperdir=$scratch/$directory,workdir=$scratch/$directory.work" "/$directory"
done
checkout=$PWD
cd /
for directory in "$checkout" /home /mnt /srv /run; do
    mount -t tmpfs -o mode=755 tmpfs "$directory"
done
rm -f /usr/sbin/mount.cairn /usr/sbin/mount.fuse.cairn
# The answer to apt's question, and no wait for the man page index.
echo 'APT::Get::Assume-Yes "true";' >/etc/apt/apt.conf.d/99install-test
rm -f /var/lib/man-db/auto-update
useradd --create-home newcomer
printf 'Defaults !fqdn\nnewcomer ALL=(ALL) NOPASSWD: ALL\n' >/etc/sudoers.d/newcomer
# Cairn counts a tmpfs as no disk. It counts an overlay as a disk of its own if it cannot find the upper
# directory, whose path is therefore relative.
for disk in disk-b disk-c; do
    install -d -o newcomer "/mnt/$disk" "$scratch/$disk"{,.work}
    (cd "$scratch" && mount -t overlay overlay -o "lowerdir=/mnt/$disk,upperdir=$disk,workdir=$disk.work" "/mnt/$disk")
done
