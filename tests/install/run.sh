#!/usr/bin/env bash
# Follows the README and the getting-started guide as a new user with sudo, then tries the rest of
# the package, which the real apt installs.
# usage: tests/install/run.sh CAIRN_BINARY   (as root)
# shellcheck source=tests/install/sandbox.sh
. "$(dirname "$0")/sandbox.sh"

as_user() {
    runuser -u newcomer -- env -i -C /home/newcomer HOME=/home/newcomer USER=newcomer PATH=/usr/bin:/bin "$@"
}

cp -a "$scratch/source" /home/newcomer/cairn
cp -a "$scratch/source/src/cli" /home/newcomer/Documents
head -c 3000000 /dev/urandom >'/home/newcomer/Documents/a large file'
cp -a /home/newcomer/Documents /home/newcomer/expected
chown -R newcomer: /home/newcomer

tested_commands "$scratch/source/README.md" >"$scratch/readme"
tested_commands "$scratch/source/src/docs/guide/getting-started.md" >"$scratch/guide"
[ "$(wc -l <"$scratch/guide")" -le 10 ]
# The README shows the guide's first steps.
head -n "$(wc -l <"$scratch/readme")" "$scratch/guide" | diff - "$scratch/readme"
echo "the guide's $(wc -l <"$scratch/guide") commands"
as_user env -C cairn CAIRN_BIN="$scratch/built" bash -euxc "$(head -n 1 "$scratch/guide")"
rm -rf /home/newcomer/cairn "$scratch/built"
as_user bash -euxc "$(tail -n +2 "$scratch/guide" | sed 's/^cairn adopt /&--yes /')"
as_user mountpoint Documents
as_user diff -r expected Documents
as_user env -C Documents cairn doctor
as_user cairn umount Documents

echo 'man pages, completions and the manual'
# Container images often exclude /usr/share/{doc,man} from unpacking.
if dpkg --verify cairn | grep -v /usr/share/; then exit 1; fi
dpkg -L cairn >"$scratch/files"
for file in man1/cairn.1.gz man1/cairn-backend-add.1.gz man8/mount.cairn.8.gz guide/service.md _cairn cairn.fish \
    {read,decrypt}_backend.py third-party-licences.gz user/cairn-folder@.service; do
    grep -q "/$file\$" "$scratch/files"
done
bash -ec '. /usr/share/bash-completion/completions/cairn; complete -p cairn' >/dev/null

echo 'the mount helpers and the service'
systemd-analyze verify --man=no cairn@photos.service cairn-folder@srv.service
bash -euxc "$(tested_commands "$scratch/source/src/docs/guide/service.md" | grep -v systemctl)"
mkdir /srv/cairn/photos
mount -t cairn /var/lib/cairn/photos /srv/cairn/photos
echo kept >/srv/cairn/photos/first
mount -o remount,ro /srv/cairn/photos
cairn umount /srv/cairn/photos
mount -t cairn /var/lib/cairn/photos /srv/cairn/photos
umount /srv/cairn/photos
rmdir /srv/cairn/photos
python3 "$scratch/source/install/service.py" /usr/lib/systemd/system/cairn@.service photos

systemctl -q enable cairn@photos
apt-get -qq purge cairn >/dev/null
[ ! -L /etc/systemd/system/multi-user.target.wants/cairn@photos.service ]
[ ! -e /usr/bin/cairn ]
[ -e /var/lib/cairn/photos/volume.json ]
echo 'the package works'
