#!/usr/bin/env bash
# Lives through the laptop guide and the server guide, with the package and a real systemd.
# usage: OLD_PACKAGE=95125673.deb MINIO=PROGRAM tests/install/folders.sh PACKAGE.deb   (as root)
if [ "${1:-}" != --inside ]; then
    # The sandbox hides the checkout, where these may be.
    exec 7<"${OLD_PACKAGE:?}" 8<"${MINIO:?}"
fi
# shellcheck source=tests/install/sandbox.sh
. "$(dirname "$0")/sandbox.sh"
cat <&7 >"$scratch/old.deb"
cp "$scratch/built" "$scratch/cairn.deb"
install /dev/stdin /usr/local/bin/minio <&8
exec 7<&- 8<&-
# Root's records must stay in the sandbox too.
install -d -m 700 /var/root
sed -i '/^root:/s|:/root:|:/var/root:|' /etc/passwd

dpkg -i "$scratch/old.deb"
# shellcheck source=tests/install/machine.sh
. "$scratch/source/install/machine.sh"
useradd --create-home successor
add_login successor

# The disk and the bucket outlive the machines.
mkdir -p "$scratch/bucket/my-bucket" /mnt/usb /etc/cairn
mount --bind /mnt/disk-b /mnt/usb
printf 'AWS_ACCESS_KEY_ID=tester\nAWS_SECRET_ACCESS_KEY=not-a-secret\n' >"$scratch/keys"
cat >/etc/systemd/system/minio.service <<END
[Service]
Environment=MINIO_ROOT_USER=tester MINIO_ROOT_PASSWORD=not-a-secret MINIO_UPDATE=off MINIO_BROWSER=off
ExecStart=/usr/local/bin/minio server --quiet --address 127.0.0.1:9000 $scratch/bucket
END
endpoint=endpoint=http://127.0.0.1:9000

start_machine() {
    boot
    inside systemctl start minio
    wait_until inside curl -sf --noproxy '*' http://127.0.0.1:9000/minio/health/cluster
}

# type_in USER SCRIPT
type_in() { as "$1" env CAIRN_PASSPHRASE='what the reader would type' python3 "$scratch/source/install/terminal.py" "$2"; }

# block GUIDE NUMBER: prints that tested block of the guide.
block() {
    awk -v wanted="$2" '/^<!-- tested -->/ { count++; getline; inside = 1; next } /^```/ { inside = 0 }
        inside && count == wanted' "$scratch/source/src/docs/guide/$1.md"
}

# contents USER FOLDER...: prints every name, mode, time and checksum.
contents() {
    as "$1" find "${@:2}" \( -type f -printf '%p %m %T@ ' -exec sha256sum {} \; \) -o -printf '%p %y %m %l\n' | sort
}

fill() {
    # shellcheck disable=SC2016 # The inner shell expands its arguments.
    as "$1" bash -ec 'mkdir -p "$1/holiday"; cp -r "$2" "$1/holiday/text"; ln -s holiday "$1/link"
        head -c 9000000 /dev/urandom >"$1/holiday/film"; chmod -R go= "$1"' - "$2" "$scratch/source/src/cli"
}

folders=(Documents Music Pictures)
are_unchanged() { contents "$1" "${folders[@]}" | diff "$scratch/expected" -; }
are_ok() { as "$1" cairn status --all --check >/dev/null 2>&1 && [ "$(as "$1" cairn status --all | grep -c ' ok ')" = 3 ]; }
remember_files() { contents newcomer "${folders[@]}" >"$scratch/expected"; }
daemon_of() { as newcomer systemctl --user show -P MainPID "cairn-folder@home-newcomer-$1"; }
set -x

: release 95125673 adopts the first folder
start_machine
inside systemctl start login@newcomer
for folder in "${folders[@]}"; do fill newcomer "$folder"; done
as newcomer cairn adopt Documents --backend '/mnt/usb/documents?id=usb&removable=1' --yes --autostart
as newcomer cairn umount Documents
inside systemctl restart login@newcomer
wait_until as newcomer mountpoint -q Documents
remember_files
fill newcomer Work/shoot
as newcomer cairn adopt Work/shoot --backend /mnt/disk-c/shoot --yes

: the upgrade, and a rename above a mount of the old release
inside dpkg -i "$scratch/cairn.deb"
as newcomer mv Work Jobs
contents newcomer Jobs/shoot >"$scratch/renamed"
as newcomer cairn umount Jobs/shoot
as newcomer cairn mount Jobs/shoot
contents newcomer Jobs/shoot | diff "$scratch/renamed" -
as newcomer cairn leave Jobs/shoot --yes

: two more folders
install -m 600 -o newcomer "$scratch/keys" /home/newcomer/keys
type_in newcomer "$(block laptop 1)"
type_in newcomer "cairn adopt Music --backend '/mnt/usb/music?id=usb&removable=1&encrypt=0' \
    --backend 's3://my-bucket/laptop/music?$endpoint&auth=file:/home/newcomer/keys&encrypt=1'"
[ "$(daemon_of Pictures)" != 0 ]
as newcomer cairn schedule ls Pictures | grep daily
wait_until are_ok newcomer
are_unchanged newcomer

: a mistake
as newcomer rm -r Pictures/holiday
type_in newcomer "$(block laptop 2)"
are_unchanged newcomer

: a logout
inside systemctl stop login@newcomer
if pgrep -ax cairn; then exit 1; fi
inside systemctl start login@newcomer
wait_until are_ok newcomer

: no folder looks empty, and a mount by hand runs under the unit
for folder in Documents Pictures; do
    as newcomer cairn umount "$folder"
    if as newcomer ls "$folder"; then exit 1; fi
    as newcomer cairn mount "$folder"
    [ "$(daemon_of "$folder")" != 0 ]
done

: a killed daemon
start=$EPOCHREALTIME
inside kill -9 "$(daemon_of Pictures)"
wait_until as newcomer sh -c 'stat -f Pictures && cat Pictures/holiday/film' >/dev/null 2>&1
awk -v a="$start" -v b="$EPOCHREALTIME" 'BEGIN { printf "the folder was back after %.1f s\n", b - a }'

: a frozen daemon, with a shorter watchdog
as newcomer sed -i 's/^WatchdogSec=.*/WatchdogSec=8s/' .config/systemd/user/cairn-folder@home-newcomer-Music.service
as newcomer cairn umount Music
as newcomer cairn mount Music
frozen=$(daemon_of Music)
inside kill -STOP "$frozen"
wait_until inside test ! -e "/proc/$frozen"
wait_until are_ok newcomer

: a path that is too long for the name of a unit, and the hand-over of a running mount
long='Очень длинное название папки с фотографиями за $весь год'
as newcomer mkdir "$long"
as newcomer cp keys "$long/file"
as newcomer cairn adopt "$long" --backend /mnt/disk-c/long --yes
as newcomer cairn adopt "$long" --yes --autostart
[ "$(as newcomer systemctl --user list-units --state=running 'cairn-folder@*' | grep -c running)" = 4 ]
as newcomer cairn leave "$long" --yes
as newcomer cmp keys "$long/file"

: a crash of the machine
as newcomer dd if=/dev/urandom of=Documents/thesis bs=1M count=3 conv=fsync
remember_files
cut_power
start_machine
inside systemctl start login@newcomer
wait_until are_ok newcomer
are_unchanged newcomer

: one eject for all, and work without the disk
type_in newcomer "$(block laptop 3)"
inside umount /mnt/usb
as newcomer dd if=/dev/urandom of=Pictures/unsaved bs=1M count=1 conv=fsync
as newcomer dd if=/dev/urandom of=Music/song bs=1M count=1 conv=fsync
type_in newcomer 'cairn status' | grep 'Pictures.*waiting for a disk'
contents newcomer "${folders[@]}" | grep -v unsaved >"$scratch/expected"

: the laptop is lost, and the new account has another uid
cut_power
rm -rf /home/newcomer
chown -R successor: /mnt/usb
start_machine
inside systemctl start login@successor
install -m 600 -o successor "$scratch/keys" /home/successor/keys
type_in successor "cairn recover --from 's3://my-bucket?$endpoint&auth=file:/home/successor/keys'"
type_in successor "$(block laptop 4)" | tee "$scratch/printed"
grep 'Music is on this machine already' "$scratch/printed"
wait_until are_ok successor
are_unchanged successor
as successor cairn schedule ls Pictures | grep daily
as successor touch Documents/holiday/film
inside systemctl restart login@successor
wait_until are_ok successor

: the server guide
install -m 600 "$scratch/keys" /etc/cairn/s3.keys
server_block() { block server "$1" | sed "s|region=eu-central-1|$endpoint|"; }
cat >/etc/systemd/system/database.service <<END
[Unit]
Requires=cairn-folder@srv-data.service
After=cairn-folder@srv-data.service
[Service]
Type=oneshot
ExecStart=/bin/dd if=/dev/urandom of=/srv/data/table bs=1M count=1 conv=fsync
END
fill root /srv/data
type_in root "$(server_block 1)"
inside systemctl start database
wait_until inside cairn status /srv/data --check
contents root /srv/data >"$scratch/served"

cut_power
rm -rf /srv/* /var/root/.local /etc/systemd/system/{,default.target.wants/}cairn-folder@srv-data.service
start_machine
type_in root "$(server_block 2)"
contents root /srv/data | diff "$scratch/served" -
inside cairn schedule ls /srv/data | grep hourly
cut_power
start_machine
wait_until inside cairn status /srv/data --check
contents root /srv/data | diff "$scratch/served" -
inside systemctl start database

: the removal of the package
inside dpkg --remove cairn 2>&1 | tee "$scratch/printed"
for text in /home/successor/Pictures /srv/data 'cairn leave'; do grep "$text" "$scratch/printed"; done
echo 'the folders work'
