#!/usr/bin/env bash
# Checks that scripts/test and scripts/setup are safe to run, and that they report what did not run.
# cargo and the downloaders are stubs; apt and dpkg are real where a service is installed.
# usage: tests/install/scripts.sh CAIRN_BINARY   (as root)
# shellcheck source=tests/install/sandbox.sh
. "$(dirname "$0")/sandbox.sh"
cd "$scratch/source"
unset CI CARGO_TARGET_DIR CAIRN_VENV
log=$scratch/log
trap 'echo "line $LINENO failed; the last output was:" >&2; cat "$log" >&2' ERR

# stub NAME SCRIPT
stub() {
    printf '#!/bin/sh\n%s\n' "$2" | install -D /dev/stdin "$scratch/stubs/$1"
}

# exits_with CODE COMMAND...: runs it with the stubs.
exits_with() {
    local code=0
    PATH=$scratch/stubs:$PATH "${@:2}" >"$log" 2>&1 || code=$?
    [ "$code" = "$1" ]
}

ends_with() {
    tail -n 1 "$log" | grep -q "$1"
}

for installer in apt-get go micromamba npm python3 sudo; do
    stub "$installer" "echo $installer >>$scratch/installed"
done
stub dpkg-query 'exit 1'
stub cargo 'echo "test result: ok. 1 passed"'
ln -s ../bin/cairn /usr/sbin/mount.fuse.cairn
mknod -m 600 "$scratch/fuse" c 10 229
mount --bind "$scratch/fuse" /dev/fuse

echo 'nothing is installed without consent'
exits_with 0 scripts/test
ends_with 'all ran and passed'
exits_with 1 scripts/test all
ends_with 'NOT run: cargo-nextest is missing'
exits_with 1 scripts/setup </dev/null
exits_with 0 scripts/soak crash </dev/null
exits_with 1 scripts/setup <<<no
grep -q openssh-server "$log"
[ ! -e "$scratch/installed" ]
# The stubs create no directories, so the installation fails.
exits_with 1 scripts/setup <<<yes
grep -q apt-get "$scratch/installed"

echo 'only the tests see their mount helper and their /dev/fuse'
stub cargo-nextest ''
stub cargo 'readlink /sbin/mount.fuse.cairn; stat -c %a /dev/fuse'
exits_with 0 scripts/test program
grep -qx "$PWD/target/debug/cairn" "$log"
grep -qx 666 "$log"
[ "$(readlink /sbin/mount.fuse.cairn)" = ../bin/cairn ]
[ "$(stat -c %a /dev/fuse)" = 600 ]

echo 'what did not run or failed is in the last line'
stub cargo 'echo "test result: ok. 0 passed; 10 filtered out"'
exits_with 1 scripts/test unit no_such_test
stub cargo 'echo "test result: ok. 1 passed"; case $* in *smoke*) exit 101 ;; esac'
exits_with 1 scripts/test
ends_with 'FAILED: mount tests'
mount --bind /etc/hostname /dev/fuse
exits_with 1 scripts/test
ends_with 'mount tests NOT run: /dev/fuse is missing'
umount /dev/fuse

echo 'a build on a small machine begins with a warning'
printf 'MemAvailable: 1048576 kB\nSwapFree: 524288 kB\n' >"$scratch/meminfo"
mount --bind "$scratch/meminfo" /proc/meminfo
stub cargo 'exit 1'
for script in test quickstart package; do
    exits_with 1 "scripts/$script"
    grep -q 'only 1536 MiB' "$log"
done

echo 'no more compilers run than the memory holds'
printf 'MemAvailable: 3145728 kB\nSwapFree: 0 kB\n' >"$scratch/meminfo"
stub nproc 'echo 8'
# shellcheck disable=SC2016
stub cargo 'echo "jobs: $CARGO_BUILD_JOBS"; exit 1'
for script in test quickstart package; do
    exits_with 1 "scripts/$script"
    grep -qx 'jobs: 1' "$log"
done
umount /proc/meminfo

# make_service NAME: a package that enables and starts a service, by the calls that debhelper uses.
make_service() {
    local root=$scratch/$1
    mkdir -p "$root"/{DEBIAN,etc/init.d,usr/lib/systemd/system}
    printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: test\n' "$1" >"$root/DEBIAN/control"
    printf '[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\n' >"$root/usr/lib/systemd/system/$1.service"
    install /dev/stdin "$root/etc/init.d/$1" <<END
#!/bin/sh
### BEGIN INIT INFO
# Provides: $1
# Default-Start: 2 3 4 5
# Default-Stop: 0 1 6
### END INIT INFO
touch /run/$1.started
END
    install /dev/stdin "$root/DEBIAN/postinst" <<END
#!/bin/sh -e
if deb-systemd-helper --quiet was-enabled $1.service; then deb-systemd-helper enable $1.service; fi
update-rc.d $1 defaults
invoke-rc.d --force $1 start
END
    dpkg-deb --build "$root" "$root.deb" >"$log"
}

# Prints the links that enable a service, and the file that it creates when it starts.
traces_of() {
    find /etc/rc2.d /etc/systemd/system /run -name "S??$1" -o -name "$1.s*"
}

echo 'a new service is neither started nor enabled, and an upgrade does not enable it'
rm -f /usr/sbin/policy-rc.d
make_service usual
dpkg -i "$scratch/usual.deb" >"$log" 2>&1
[ "$(traces_of usual | wc -l)" = 3 ]
make_service dormant
export target=$PWD/target
. scripts/lib/tools.sh
apt_get install "$scratch/dormant.deb" >"$log" 2>&1
[ -z "$(traces_of dormant)" ]
dpkg -i "$scratch/dormant.deb" >"$log" 2>&1
[ "$(traces_of dormant)" = /run/dormant.started ]
echo 'the scripts are safe to run'
