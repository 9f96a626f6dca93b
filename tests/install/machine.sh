# shellcheck shell=bash
# Sourced after sandbox.sh. It boots a real systemd, which knows no other service than Cairn's and
# `login@USER`, a user's service manager.
: "${scratch:?}"

# A user's manager needs the last three to stop its services in order.
find /{etc,usr/lib}/systemd/{system,user} /usr/lib/systemd/*-generators -mindepth 1 \
    ! -type d ! -name 'cairn*' ! -name systemd-fstab-generator \
    ! -path '*/user/exit.target' ! -path '*/user/shutdown.target' ! -name systemd-exit.service -delete
for name in system/{default,sysinit,basic,multi-user} user/{default,basic}; do
    echo '[Unit]' >"/usr/lib/systemd/$name.target"
done

# add_login USER
add_login() {
    local uid
    uid=$(id -u "$1")
    cat >"/etc/systemd/system/login@$1.service" <<END
[Service]
Type=notify
User=$1
Delegate=yes
KillMode=mixed
RuntimeDirectory=user/$uid
Environment=XDG_RUNTIME_DIR=/run/user/$uid
ExecStart=/usr/lib/systemd/systemd --user
END
}
add_login newcomer

# systemd sees only a control group of its own, and cannot change the kernel's settings.
group=$(findmnt -nf -t cgroup2 -o TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)/cairn-${scratch##*/}

# Kills every process at once.
cut_power() {
    echo 1 >"$group/cgroup.kill"
    wait_until find "$group" -type d -delete 2>/dev/null
    rm -rf /run/systemd /run/user /run/dev
}

boot() {
    mkdir "$group"
    trap cut_power EXIT
    (
        echo 0 >"$group/cgroup.procs"
        exec unshare --cgroup --mount --uts --ipc --net --pid --fork --mount-proc sh -ec '
            ip link set lo up
            mount -o bind,ro /proc/sys /proc/sys
            mount -t sysfs -o ro sysfs /sys
            mount -t cgroup2 cgroup2 /sys/fs/cgroup
            mkdir /run/dev
            cp -a /dev/null /dev/zero /dev/random /dev/urandom /dev/fuse /run/dev
            : >/run/dev/console
            mount --bind /run/dev /dev
            mkdir /dev/pts
            mount -t devpts -o newinstance,ptmxmode=666 devpts /dev/pts
            ln -s pts/ptmx /dev/ptmx
            exec env -i container=test setpriv --bounding-set -sys_module,-sys_time,-sys_boot /usr/lib/systemd/systemd'
    ) &
    wait_until test -S /run/systemd/private
    init=$(pgrep -P $!)
}

inside() { nsenter -t "$init" -m -p -n -u "$@"; }

# as USER COMMAND...: runs it in that user's session and home directory.
as() {
    inside setpriv --reuid "$1" --regid "$1" --clear-groups --reset-env \
        env -C "$(getent passwd "$1" | cut -d: -f6)" "XDG_RUNTIME_DIR=/run/user/$(id -u "$1")" "${@:2}"
}
