#!/usr/bin/env bash
# Tests the units, an fstab line and a purge under a real systemd, which knows no other service.
# usage: tests/install/systemd.sh PACKAGE.deb   (as root)
# shellcheck source=tests/install/sandbox.sh
. "$(dirname "$0")/sandbox.sh"

cp "$scratch/built" "$scratch/cairn.deb"
dpkg -i "$scratch/cairn.deb"
find /{etc,usr/lib}/systemd/{system,user} /usr/lib/systemd/*-generators -mindepth 1 \
    ! -name 'cairn*' ! -name systemd-fstab-generator -delete
for name in system/{default,sysinit,basic,multi-user} user/{default,basic}; do
    echo '[Unit]' >"/usr/lib/systemd/$name.target"
done
uid=$(id -u newcomer)
cat >/etc/systemd/system/login.service <<END
[Service]
Type=notify
User=newcomer
Delegate=yes
RuntimeDirectory=user/$uid
Environment=XDG_RUNTIME_DIR=/run/user/$uid
ExecStart=/usr/lib/systemd/systemd --user
END
echo '/var/lib/cairn/photos /srv/fstab cairn noauto 0 0' >/etc/fstab

# systemd sees only a control group of its own, and cannot change the kernel's settings.
group=$(findmnt -nf -t cgroup2 -o TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)/cairn-${scratch##*/}
mkdir "$group"
trap 'echo 1 >"$group/cgroup.kill"; wait_until find "$group" -type d -delete 2>/dev/null' EXIT
(
    echo 0 >"$group/cgroup.procs"
    exec unshare --cgroup --mount --uts --ipc --net --pid --fork --mount-proc sh -ec '
        mount -o bind,ro /proc/sys /proc/sys
        mount -t sysfs -o ro sysfs /sys
        mount -t cgroup2 cgroup2 /sys/fs/cgroup
        mkdir /run/dev
        cp -a /dev/null /dev/zero /dev/random /dev/urandom /dev/fuse /run/dev
        : >/run/dev/console
        mount --bind /run/dev /dev
        exec env -i container=test setpriv --bounding-set -sys_module,-sys_time,-sys_boot /usr/lib/systemd/systemd'
) &
wait_until test -S /run/systemd/private
init=$(pgrep -P $!)
inside() { nsenter -t "$init" -m -p -n -u "$@"; }
as_user() {
    inside setpriv --reuid "$uid" --regid newcomer --clear-groups --reset-env env "XDG_RUNTIME_DIR=/run/user/$uid" "$@"
}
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
inside systemctl start login
as_user mkdir "$folder"
as_user cp /etc/fstab "$folder/file"
as_user cairn adopt "$folder" --backend /mnt/disk-c/mine --yes
as_user umount "$folder"
as_user systemctl --user enable "cairn-folder@$(systemd-escape --path "$folder")"
inside systemctl restart login
wait_until as_user cmp -s /etc/fstab "$folder/file"

inside dpkg -i "$scratch/cairn.deb"
[ "$(pgrep -cx cairn)" = 3 ]
inside dpkg --purge cairn
if pgrep -ax cairn || inside findmnt -l -t fuse.cairn; then exit 1; fi
[ -z "$(find /etc/systemd -type l -name 'cairn*')" ]
[ -e /var/lib/cairn/photos/volume.json ]
echo 'the units work'
