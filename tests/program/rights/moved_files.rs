//! Adopting or restoring files never widens access to them.

use std::fs;

use super::{USER, as_user, sh, shared_world};
use crate::support::{HttpMount, Mount, Mounted, World, cannot_run, token};

fn restrictions(world: &World, at: &str) -> Vec<String> {
    let options = world.run_ok("findmnt", &["-no", "OPTIONS", at]);
    let options = options.trim().split(',').map(str::to_owned);
    options.filter(|option| ["nosuid", "nodev", "noexec"].contains(&option.as_str())).collect()
}

#[test]
fn adopted_folder_keeps_its_mount_flags() {
    let world = shared_world();
    let options = "nosuid,nodev,noexec,mode=755";
    let _disk = Mounted::new(&world, "disk", &["-t", "tmpfs", "-o", options, "tmpfs"]);
    sh(&world, "mkdir disk/old; install -m 4755 /usr/bin/id disk/old/id");
    let all = ["nosuid", "nodev", "noexec"];
    let volume = world.folder("volume");
    let adopted = || Mount::adopted(&volume, world.path("disk/old"));

    volume.cairn(&["adopt", "disk/old", "--backend", &world.backend_url("b"), "--yes"]).ok();
    let mount = adopted();
    assert_eq!(restrictions(&world, "disk/old"), all);
    assert_ne!(as_user(&world, "../disk/old/id -u").code, 0);
    world.cairn_ok(&["mount", "disk/old", "-o", "remount,ro"]);
    assert_eq!(restrictions(&world, "disk/old"), all);
    mount.umount().ok();

    let mount = volume.mount();
    assert_eq!(restrictions(&world, "mnt"), all);
    mount.umount().ok();
    let mount = volume.mount_with(&["-o", "exec"]);
    assert_eq!(restrictions(&world, "mnt"), ["nosuid", "nodev"]);
    assert_eq!(as_user(&world, "../mnt/id -u").ok().stdout.trim(), USER);
    mount.umount().ok();

    // Release 95125673 did not record them.
    sh(&world, "sed -i '/^mount_flags/d' volume/cairn.toml");
    world.cairn_ok(&["mount", "disk/old", "--volume", "volume"]);
    let mount = adopted();
    assert_eq!(restrictions(&world, "disk/old"), all);
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();

    let (recovered, _) = world.recover("b", "recovered");
    let _mount = recovered.mount();
    assert_eq!(restrictions(&world, "mnt"), all);
}

/// Adds a key to the filesystem, and encrypts the empty directory that the argument names.
const ENCRYPT: &str = r#"
import fcntl, os, struct, sys
folder = os.open(sys.argv[1], os.O_RDONLY)
key = bytearray(struct.pack("II32sI36x", 2, 0, b"", 64) + os.urandom(64))
fcntl.ioctl(folder, 0xC0506617, key)
fcntl.ioctl(folder, 0x800C6613, bytes([2, 1, 4, 0, 0, 0, 0, 0]) + bytes(key[8:24]))
"#;

#[test]
fn encrypted_folder_is_decrypted_only_on_request() {
    let world = shared_world();
    sh(&world, "truncate -s 600M disk.img; mkfs.ext4 -q -b 4096 -O encrypt disk.img");
    let _disk = Mounted::new(&world, "disk", &["-o", "loop", "disk.img"]);
    for name in ["disk/whole", "disk/mixed/inner", "disk/vault"] {
        world.make_dir(name);
        let encrypted = world.run("python3", &["-c", ENCRYPT, name]);
        if encrypted.code != 0 {
            cannot_run(&format!("the kernel has no fscrypt: {}", encrypted.stderr));
        }
        fs::write(world.path(name).join("page"), "diary").unwrap();
    }

    let adopt = |folder: &str, volume: &str, more: &[&str]| {
        let backend = world.backend_url(&format!("{}.backend", folder.replace('/', "-")));
        world
            .folder(volume)
            .cairn(&[&["adopt", folder, "--backend", &backend, "--yes"], more].concat())
    };

    adopt("disk/whole", "plain", &[]).fails(2, &["whole is encrypted", "--allow-plaintext"]);
    adopt("disk/mixed", "plain", &[]).fails(2, &["inner is encrypted", "--allow-plaintext"]);
    assert!(!world.path("plain").exists());

    adopt("disk/whole", "disk/vault/volume", &[]).ok();
    let whole = Mount::adopted(&world.folder("disk/vault/volume"), world.path("disk/whole"));
    adopt("disk/mixed", "plain", &["--allow-plaintext"]).ok();
    let mixed = Mount::adopted(&world.folder("plain"), world.path("disk/mixed"));
    assert_eq!(fs::read_to_string(mixed.path("inner/page")).unwrap(), "diary");

    whole.umount().ok();
    world.folder("disk/vault/volume").cairn(&["leave", "disk/whole", "--yes"]).ok();
    let flags = world.run_ok("lsattr", &["disk/whole/page"]);
    assert!(flags.split(' ').next().unwrap().contains('E'), "{flags}");
}

/// Returns the owner, the mode and both ACLs of everything in `top`.
fn permissions(world: &World, top: &str) -> String {
    sh(world, &format!("cd {top}; find . | sort | xargs getfacl -n"))
}

#[test]
fn every_restore_gives_exactly_the_saved_acl() {
    let world = shared_world();
    let volume = world.volume(&["b"], "");
    let site = HttpMount::new(&volume);
    sh(
        &world,
        "mkdir -p mnt/d/sub; cd mnt/d; echo 1 >plain; echo 2 >shared; echo 3 >sub/deep
         chmod 640 plain shared sub/deep; chmod 750 . sub
         setfacl -m u:1234:rw,g::- shared; setfacl -d -m u:1234:r sub",
    );

    let saved = permissions(&world, "mnt/d");
    world.cairn_ok(&["backup", "create", "mnt/d", "--to", "usb"]);
    world.cairn_ok(&["export", "mnt/d", "--metadata", "-o", "d.car"]);
    volume.cairn(&["snapshot", "create", "s"]).ok();
    sh(&world, &format!("mkdir out mnt/in; setfacl -d -m u:{USER}:rwx out mnt/in"));

    let open_up = |top: &str| {
        sh(&world, &format!("setfacl -R -m u:{USER}:rwx,d:u:{USER}:rwx {top}/*; rm {top}/sub/deep"))
    };
    let check = |words: &[&str], top: &str| {
        world.cairn_ok(words);
        assert_eq!(permissions(&world, top), saved, "{words:?}");
    };

    for top in ["out/backup", "mnt/in/backup"] {
        let restore = ["backup", "restore", "--from", "usb", "--to", top];
        check(&restore, top);
        open_up(top);
        check(&[&restore[..], &["--on-conflict", "overwrite"]].concat(), top);
    }
    for top in ["out/point", "mnt/in/point"] {
        check(&["restore", "mnt/d", "--at", "s", "--to", top], top);
    }
    check(&["import", "d.car", "mnt/in/car"], "mnt/in/car");
    open_up("mnt/d");
    check(&["restore", "mnt/d", "--at", "s"], "mnt/d");

    let admin = token(&volume, "ann", "admin");
    let body = r#"{"path": "d", "to": "in/http"}"#;
    let response = site.by(&admin, reqwest::Method::POST, "/api/snapshots/s/restore", body);
    assert_eq!(response.status, 200, "{}", response.body);
    assert_eq!(permissions(&world, "mnt/in/http"), saved);
}

#[test]
fn restore_is_never_more_open_on_the_way() {
    let world = shared_world();
    let volume = world.volume(&["b"], "");
    let _mount = volume.mount();
    sh(
        &world,
        "mkdir -p mnt/open mnt/closed; chmod 700 mnt/closed
         for n in $(seq 150); do echo secret >mnt/open/$n; echo secret >mnt/closed/$n; done
         chmod 600 mnt/open/*",
    );
    world.cairn_ok(&["backup", "create", "mnt", "--to", "usb"]);
    volume.cairn(&["snapshot", "create", "s"]).ok();
    // The directories exist, and let the user in.
    sh(&world, &format!("mkdir -p out/old/open out/old/closed; setfacl -R -m d:u:{USER}:rwx out"));

    let watch = "touch watching; until [ -e ../done ]; do grep -rls secret ../out || true; done";
    let seen = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| as_user(&world, watch));
        crate::support::wait_until("the user watches", || world.path("home/watching").exists());
        let restore = ["backup", "restore", "--from", "usb", "--on-conflict", "overwrite", "--to"];
        let runs = [
            world.cairn(&[&restore[..], &["out/old"]].concat()),
            world.cairn(&[&restore[..], &["out/new"]].concat()),
            world.cairn(&["restore", "mnt", "--at", "s", "--to", "out/point"]),
        ];

        fs::write(world.path("done"), "").unwrap();
        drop(runs.map(crate::support::Run::ok));
        watcher.join().unwrap()
    });
    assert_eq!(seen.ok().stdout, "");
    assert_eq!(sh(&world, "grep -rl secret out | wc -l").trim(), "900");
}

#[test]
fn mode_is_narrowed_where_the_acl_cannot_be_set() {
    let world = shared_world();
    let volume = world.volume(&["b"], "");
    let _mount = volume.mount();
    // With an ACL, the group's bits are the mask.
    sh(&world, "echo secret >mnt/file; chmod 600 mnt/file; setfacl -m u:1234:rw mnt/file");
    world.cairn_ok(&["backup", "create", "mnt", "--to", "usb"]);
    let _disk = Mounted::new(&world, "ram", &["-t", "ramfs", "ramfs"]);

    world.cairn(&["backup", "restore", "--from", "usb", "--to", "ram/out"]).may_fail();
    assert_eq!(sh(&world, "stat -c %a ram/out/file; cat ram/out/file"), "600\nsecret\n");
}

/// Runs `script` in a mount's directory `d`, and saves that as a backup and as an archive. Returns
/// the commands that restore each, which lack only their destination.
fn save_twice(world: &World, script: &str) -> [&'static [&'static str]; 2] {
    let volume = world.volume(&["b"], "");
    let _mount = volume.mount();
    sh(world, &format!("mkdir -m 755 mnt/d; cd mnt/d; {script}"));
    world.cairn_ok(&["backup", "create", "mnt/d", "--to", "usb"]);
    world.cairn_ok(&["export", "mnt/d", "-o", "d.car"]);
    [&["backup", "restore", "--from", "usb", "--to"], &["car", "extract", "d.car", "--to"]]
}

#[test]
fn restore_refuses_a_destination_that_is_more_open() {
    let world = shared_world();
    for restore in save_twice(&world, "echo text >file; chmod 750 .") {
        let to = |destination| world.cairn(&[restore, &[destination]].concat());
        sh(&world, "rm -rf open group shut empty; mkdir -m 755 open empty; touch open/restored");
        sh(&world, &format!("mkdir -m 750 group shut; touch group/a shut/a; chgrp {USER} group"));

        to("open").fails(1, &["mode 750", "nothing was restored", "open/restored-2"]);
        to("group").fails(1, &["mode 750"]);
        assert_eq!(
            sh(&world, "stat -c %a open; ls -A open group | xargs"),
            "755\ngroup: a open: restored\n"
        );

        for destination in ["open/restored-2", "shut", "empty"] {
            to(destination).ok();
            let found = sh(&world, &format!("cd {destination}; stat -c %a .; cat file"));
            assert_eq!(found, "750\ntext\n");
        }
    }
}

#[test]
fn restore_narrows_existing_directories() {
    let world = shared_world();
    let script = "mkdir -m 700 home; mkdir -m 750 team; mkdir -m 755 site tight
                  echo text | tee home/f team/f site/f tight/f";
    for restore in save_twice(&world, script) {
        sh(&world, "rm -rf out; mkdir -m 777 out; cd out; mkdir -m 775 home team site");
        sh(&world, &format!("cd out; mkdir -m 700 tight; chgrp {USER} team site"));

        world.cairn(&[restore, &["out"]].concat()).ok();
        let modes = sh(&world, "cd out; stat -c %a . home team site tight | xargs");
        assert_eq!(modes, "777 700 700 755 700\n");
        assert_eq!(as_user(&world, "grep -rls text ../out").stdout, "../out/site/f\n");
    }
}

#[test]
fn restore_skips_an_open_directory_that_it_cannot_narrow() {
    let world = shared_world();
    let script = "mkdir -m 700 a a/below; mkdir b; echo text | tee a/f a/below/f b/f";
    for restore in save_twice(&world, script) {
        sh(&world, &format!("rm -rf out; mkdir -m 777 out out/a; chown -R {USER} usb d.car"));

        let run = as_user(&world, &format!("cd ..; cairn {} out", restore.join(" ")));
        run.fails(1, &[]);
        assert_eq!(sh(&world, "find out -type f"), "out/b/f\n");
    }
}
