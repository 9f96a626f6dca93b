#!/usr/bin/env bash
# Follows the README and the getting-started guide as a new user with sudo, then tries the rest of
# the package. Everything happens in a mount namespace with overlays on the system directories, so
# the real apt installs the package and the host stays unchanged.
# usage: tests/install/run.sh CAIRN_BINARY   (as root)
set -euo pipefail
cd "$(dirname "$0")/../.."
if [ "${1:-}" != --inside ]; then
    scratch=$(mktemp -d)
    trap 'rm -rf "$scratch"' EXIT
    # The PID namespace ends any daemon that a failed step leaves.
    unshare --mount --propagation private --pid --fork --mount-proc \
        tests/install/run.sh --inside "$(realpath "$1")" "$scratch"
    exit
fi
binary=$2 scratch=$3
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

# Prints the commands of a page's `<!-- tested -->` blocks, one per line.
tested_commands() {
    awk '/^<!-- tested -->/ { marked = 1 } marked && /^```sh/ { inside = 1; next }
         inside && /^```/ { inside = marked = 0 } inside' "$1" |
        sed -e ':a' -e '/\\$/ { N; s/\\\n *//; ba }' | grep -v '^ *\(#\|$\)'
}
as_user() {
    runuser -u newcomer -- env -i -C /home/newcomer HOME=/home/newcomer USER=newcomer PATH=/usr/bin:/bin "$@"
}

chmod 755 "$scratch"
mount -t tmpfs tmpfs "$scratch"
mkdir "$scratch/source"
cp -a README.md CHANGELOG.md LICENSE-* examples src scripts tests/install "$scratch/source/"
install "$binary" "$scratch/built"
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
for disk in disk-b disk-c; do
    mkdir "/mnt/$disk"
    mount -t tmpfs -o mode=755,uid="$(id -u newcomer)" tmpfs "/mnt/$disk"
done
cp -a "$scratch/source" /home/newcomer/cairn
cp -a "$scratch/source/src/cli" /home/newcomer/Documents
head -c 3000000 /dev/urandom >'/home/newcomer/Documents/a large file'
chown -R newcomer: /home/newcomer

tested_commands "$scratch/source/README.md" >"$scratch/readme"
tested_commands "$scratch/source/src/docs/guide/getting-started.md" >"$scratch/guide"
[ "$(wc -l <"$scratch/guide")" -le 10 ]
# The README shows the guide's first steps.
head -n "$(wc -l <"$scratch/readme")" "$scratch/guide" | diff - "$scratch/readme"
echo "the guide's $(wc -l <"$scratch/guide") commands"
as_user env -C cairn CAIRN_BIN="$scratch/built" bash -euxc "$(head -n 1 "$scratch/guide")"
rm -rf /home/newcomer/cairn "$scratch/built"
as_user bash -euxc "$(tail -n +2 "$scratch/guide")"
as_user diff -r Documents data/Documents
as_user env -C data cairn doctor
as_user cairn umount data

echo 'man pages, completions and the manual'
# Container images often exclude /usr/share/{doc,man} from unpacking.
if dpkg --verify cairn | grep -v /usr/share/; then exit 1; fi
dpkg -L cairn >"$scratch/files"
for file in man1/cairn.1.gz man1/cairn-backend-add.1.gz man8/mount.cairn.8.gz guide/service.md _cairn cairn.fish; do
    grep -q "/$file\$" "$scratch/files"
done
bash -ec '. /usr/share/bash-completion/completions/cairn; complete -p cairn' >/dev/null

echo 'the mount helpers and the service'
systemd-analyze verify --man=no cairn@photos.service
bash -euxc "$(tested_commands "$scratch/source/src/docs/guide/service.md" | grep -v systemctl)"
mount -t cairn /var/lib/cairn/photos /srv/cairn/photos
echo kept >/srv/cairn/photos/first
mount -o remount,ro /srv/cairn/photos
cairn umount /srv/cairn/photos
python3 "$scratch/source/install/service.py" /usr/lib/systemd/system/cairn@.service photos

apt-get -qq remove cairn >/dev/null
[ ! -e /usr/bin/cairn ]
[ -e /var/lib/cairn/photos/volume.json ]
echo 'the package works'
