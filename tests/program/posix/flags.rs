//! Tests of `chattr +i` and `+a`.

use std::fs::{self, File};
use std::io::Write;

use reqwest::Method;
use rustix::fs::{FallocateFlags, IFlags, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;
use serde_json::json;

use crate::http::api::changed;
use crate::support::{HttpMount, World, cannot_run, token};

const FUNCTIONS: &str = r#"
export LC_ALL=C
cairn() { "$0" "$@"; }
fails_with() { if out=$(eval "$2" 2>&1); then return 1; fi; grep -q "$1" <<<"$out"; }
refused() { for line; do fails_with 'not permitted' "$line"; done; }
has() { test "$(lsattr -d "$2" | cut -d ' ' -f 1 | tr -cd ia)" = "$1"; }
make_tree() {
    mkdir -p "$1"/{sealed,inbox}
    for name in kept log plain sealed/file inbox/file; do echo first >"$1/$name"; done
    ln "$1/kept" "$1/link"
    setfattr -n user.note -v 1 "$1"/{kept,log}
    chattr +i "$1"/{kept,sealed}
    chattr +a "$1"/{log,inbox}
}
check_tree() {
    has i "$1/kept"; has i "$1/sealed"; has a "$1/log"; has a "$1/inbox"; has '' "$1/plain"
    test "$1/kept" -ef "$1/link"
    test "$(cat "$1"/{kept,log,plain,sealed/file,inbox/file} | grep -cx first)" = 5
}
"#;

/// This script passes on ext4.
const RULES: &str = r#"
make_tree .
for f in kept log; do
    refused "rm -f $f" "mv $f new" "mv -f plain $f" "ln $f new" ": >$f" ": <>$f" "truncate -s 9 $f" \
        "python3 -c 'import os; os.truncate(\"$f\", 0)'" "setfattr -x user.note $f"
done
for f in kept log sealed inbox; do
    refused "chmod 700 $f" "chown 1 $f" "touch -d 2001-01-01 $f" "setfattr -n user.a -v 1 $f" \
        "setfacl -m u:1:r $f" "mv $f new"
done
for d in sealed inbox; do
    refused "rm -f $d/file" "mv $d/file new" "mv $d/file $d/new" "mv -f plain $d/file" "rmdir $d"
    echo first >$d/file
done
refused 'rm -f link' ': >>kept' 'touch kept' ': >sealed/new' 'mkdir sealed/new' 'ln -s a sealed/new' \
    'ln plain sealed/new' 'mv plain sealed/new'
fails_with Errno "python3 -c 'import mmap; f = open(\"log\", \"a+b\"); mmap.mmap(f.fileno(), 0)'"
check_tree .
touch log inbox/new moved
mv moved inbox/
mkdir inbox/directory
refused 'rmdir inbox/directory'
echo second >>log
test "$(cat log)" = $'first\nsecond'
test "$(getfattr -m - kept | grep ^user)" = user.note
refused 'setpriv --bounding-set -linux_immutable chattr -i kept'
refused 'setpriv --bounding-set -linux_immutable chattr +a plain'
chattr -R -ia .
rm -r ./*
"#;

fn world() -> World {
    let sets = rustix::thread::capabilities(None).unwrap();
    if !sets.effective.contains(rustix::thread::CapabilitySet::LINUX_IMMUTABLE) {
        cannot_run("needs root");
    }
    World::mountable()
}

fn shell(world: &World, script: &str) {
    world.run_ok("bash", &["-euxc", &format!("{FUNCTIONS}{script}"), env!("CARGO_BIN_EXE_cairn")]);
}

#[test]
fn flags_protect_as_on_ext4() {
    let world = world();
    let mount = world.volume(&[], "min=1,target=1").mount();
    shell(&world, &format!("cd mnt{RULES}"));

    let mut file = File::create(mount.path("open")).unwrap();
    file.write_all(b"before").unwrap();
    ioctl_setflags(&file, IFlags::IMMUTABLE).unwrap();
    assert_eq!(ioctl_getflags(&file), Ok(IFlags::IMMUTABLE));
    assert_eq!(rustix::io::write(&file, b"after"), Err(Errno::PERM));
    assert_eq!(rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, 9), Err(Errno::PERM));
    ioctl_setflags(&file, IFlags::APPEND).unwrap();
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    assert_eq!(rustix::fs::fallocate(&file, punch, 0, 9), Err(Errno::PERM));
    assert_eq!(rustix::fs::ftruncate(&file, 0), Err(Errno::PERM));
    file.write_all(b"!").unwrap();
    assert_eq!(fs::read(mount.path("open")).unwrap(), b"before!");
}

#[test]
fn flags_survive_remount_and_recovery() {
    let world = world();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    shell(&world, "make_tree mnt");
    mount.umount().ok();

    let mount = volume.mount();
    shell(&world, "check_tree mnt; echo late >mnt/late; chattr +i mnt/late; sync mnt/late mnt");
    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &world.backend_url("b")]).ok();
    let _mount = recovered.mount_with(&["--take-over"]);
    shell(&world, "check_tree mnt; refused 'rm -f mnt/kept' 'rm -f mnt/late'");
    recovered.cairn(&["fsck"]).ok();
}

#[test]
fn restores_bring_flags_back() {
    let world = world();
    let _mount = world.volume(&[], "min=1,target=1").mount();
    shell(
        &world,
        "make_tree mnt/tree
        cairn snapshot create one mnt
        check_tree mnt/.snapshots/one/tree
        cairn backup create mnt --to backups
        cairn backup restore --from backups --to mnt/backup
        check_tree mnt/backup/tree
        cairn restore mnt/tree --at one --to mnt/copy
        check_tree mnt/copy
        cairn restore mnt/tree/kept --at one --to mnt/copy/inbox/kept
        has i mnt/copy/inbox/kept
        fails_with immutable 'cairn restore mnt/tree/plain --at one --to mnt/copy/sealed/new'

        chattr -R -ia mnt/tree
        rm -r mnt/tree/{inbox,sealed/file}
        echo second >mnt/tree/kept
        cairn restore mnt/tree --at one
        check_tree mnt/tree",
    );
}

#[test]
fn restore_leaves_protected_paths_and_restores_the_rest() {
    let world = world();
    let _mount = world.volume(&[], "min=1,target=1").mount();
    shell(
        &world,
        "mkdir mnt/directory
        echo first | tee mnt/{changed,same,unprotected}
        cairn snapshot create one mnt
        mkdir -p mnt/new/deep
        echo second | tee mnt/{changed,unprotected,new/deep/file,directory/new}
        chattr +i mnt/{changed,same,new/deep/file,directory}
        fails_with '3 paths were not restored' 'cairn restore mnt --at one --delete'
        grep first mnt/unprotected
        for name in changed new/deep/file directory/new; do grep second mnt/$name; done
        has i mnt/same
        has i mnt/directory
        test $(ls -A mnt | wc -l) = 5",
    );
}

#[test]
fn http_respects_flags() {
    let world = world();
    let volume = world.volume(&[], "min=1,target=1");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    shell(&world, "make_tree mnt");
    let send = |method, path: &str| site.by(&admin, method, &format!("/api/files/{path}"), "");
    for path in ["kept", "log", "sealed/file", "inbox/file"] {
        send(Method::DELETE, path).is(403, "forbidden");
        send(Method::PUT, &format!("{path}?replace=true")).is(403, "forbidden");
    }
    send(Method::PUT, "sealed/new").is(403, "forbidden");
    assert_eq!(send(Method::PUT, "inbox/new").status, 201);

    let folders = format!("backup.folders={}", world.make_dir("backups").display());
    volume.cairn(&["config", "set", &folders]).ok();
    world.cairn_ok(&["backup", "create", "mnt", "--to", "backups/one"]);
    let request = json!({ "backup_path": "one", "to": "back" });
    changed(&site, &admin, Method::POST, "/api/backup/local/import", &request);
    shell(&world, "check_tree mnt; check_tree mnt/back");
}
