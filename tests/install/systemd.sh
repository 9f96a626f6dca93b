#!/usr/bin/env bash
# Tests the units, an fstab line and a purge under a real systemd, which knows no other service.
# usage: tests/install/systemd.sh PACKAGE.deb   (as root)
# shellcheck source=tests/install/sandbox.sh
. "$(dirname "$0")/sandbox.sh"
# shellcheck source=tests/install/machine.sh
. "$scratch/source/install/machine.sh"

cp "$scratch/built" "$scratch/cairn.deb"
dpkg -i "$scratch/cairn.deb"
echo '/var/lib/cairn/photos /srv/fstab cairn noauto 0 0' >/etc/fstab

boot
as_user() { as newcomer "$@"; }
shows() { inside systemctl show -P StatusText "$1" | grep "$2"; }
set -x

inside bash -euxc "$(tested_commands "$scratch/source/src/docs/guide/service.md")"
inside runuser -u nas -- touch /srv/cairn/shared/mine
inside cp /etc/fstab /srv/cairn/photos/file
wait_until shows cairn@photos '; ok: '
inside systemctl stop cairn@photos

inside systemctl start srv-fstab.mount
daemon=$(cat /var/lib/cairn/photos/lock)
inside cp /etc/fstab /srv/fstab/last
inside systemctl stop srv-fstab.mount
inside test ! -e "/proc/$daemon/exe"

inside systemctl start cairn@photos
inside cmp /etc/fstab /srv/cairn/photos/last
mv /mnt/disk-b/photos-b{,.gone}
inside cp /etc/passwd /srv/cairn/photos/
wait_until shows cairn@photos '; \(degraded\|at_risk\): '

# A folder that remembers no volume is a usage error, which is not retried.
if inside systemctl start cairn-folder@srv-fstab-none; then exit 1; fi
inside systemctl is-failed cairn-folder@srv-fstab-none

folder='/home/newcomer/My photos'
inside systemctl start login@newcomer
as_user mkdir "$folder"
as_user cp /etc/fstab "$folder/file"
as_user cairn adopt "$folder" --backend /mnt/disk-c/mine --yes
as_user umount "$folder"
as_user systemctl --user enable "cairn-folder@$(systemd-escape --path "$folder")"
inside systemctl restart login@newcomer
wait_until as_user cmp -s /etc/fstab "$folder/file"

inside dpkg -i "$scratch/cairn.deb"
[ "$(pgrep -cx cairn)" = 3 ]
inside dpkg --purge cairn
if pgrep -ax cairn || inside findmnt -l -t fuse.cairn; then exit 1; fi
[ -z "$(find /etc/systemd -type l -name 'cairn*')" ]
[ -e /var/lib/cairn/photos/volume.json ]
echo 'the units work'
