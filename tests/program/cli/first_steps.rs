//! The first commands of a new user, and the likely mistakes.

use std::fs;

use super::advice::{command_in, paste};
use crate::support::{World, content, wait_until, write_files};

#[test]
fn recovery_from_the_wrong_directory_names_the_right_command() {
    let world = World::mountable();
    world.make_dir("my disk/data/config");
    fs::write(world.path("my disk/data/config/unrelated"), "").unwrap();
    let url = format!("{}?domain=b", world.text("my disk/data/b"));
    let volume = world.volume_on(&[url], "min=2,target=2");
    volume.set(&["restore_points.quiet_s=3"]);
    let mount = volume.mount();
    write_files(&mount.at, 0..2);
    world.cairn_ok(&["backup", "create", &mount.text(""), "--to", "my backups"]);
    mount.umount().ok();

    let new = world.folder("new volume");
    let refused = |from| new.cairn(&["recover", "--from", from]).fails(1, &[]).stderr;
    let restore = command_in(&refused("my backups"), "backup restore");
    paste(&world, &restore.replace("--to DIR", "--to restored")).ok();
    assert_eq!(fs::read(world.path("restored/f1")).unwrap(), content(1));

    let too_high = refused("my disk");
    assert!(!too_high.contains("backend add") && !too_high.contains("backups"), "{too_high}");
    let recover = command_in(&too_high, "recover");
    assert_eq!(command_in(&refused("my disk/data/b/blocks"), "recover"), recover);
    let report = paste(&world, &recover).ok().stderr;
    assert!(report.contains("quiet_s") && !report.contains("interval_s"), "{report}");
    new.mount().assert_files(&[0, 1]);
}

#[test]
fn scp_address_is_translated() {
    let world = World::new();
    let volume = world.volume(&[], "");
    for (typed, url) in [
        ("me@localhost:cairn", "sftp://me@localhost/~/cairn"),
        ("localhost:/my disk", "sftp://localhost/my%20disk"),
    ] {
        volume.cairn(&["backend", "add", typed]).fails(2, &[url]);
    }
}

#[test]
fn diff_of_a_young_volume_starts_at_its_oldest_state() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    write_files(&mount.at, 0..1);
    volume.cairn(&["snapshot", "create", "first"]).ok();
    write_files(&mount.at, 1..2);
    let run = volume.cairn(&["diff", "2h", "now"]).ok();
    assert!(run.stdout.contains("+ /f1") && run.stderr.contains("the oldest one"), "{run:?}");
    volume.cairn(&["diff", "frist", "now"]).fails(3, &["has that name"]);
    volume.cairn(&["diff", "2h", "1h"]).fails(3, &["no restore point from"]);
}

#[test]
fn status_counts_each_file_once() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "");
    let mount = volume.mount();
    let shows =
        |text: &str| wait_until(text, || volume.cairn(&["status"]).ok().stdout.contains(text));
    write_files(&mount.at, 0..3);
    fs::write(mount.path("empty"), "").unwrap();
    volume.cairn(&["sync"]).ok();

    shows("4 files have fewer copies");
    volume.cairn(&["heal", "--wait"]).ok();
    volume.cairn(&["queue", "pause"]).ok();
    write_files(&mount.at, 3..5);
    volume.cairn(&["snapshot", "create", "one"]).ok();
    volume.cairn(&["snapshot", "create", "two"]).ok();
    shows(" 4 of 6 files");
    drop(mount);
    shows(" 4 of 6 files");
}

#[test]
fn trash_undoes_rm_rf_before_the_first_restore_point() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.set(&["restore_points.interval_s=0"]);
    let mount = volume.mount();
    let sh =
        |script: &str| world.run_ok("sh", &["-ec", &format!("cd {}; {script}", mount.text(""))]);
    sh("mkdir -p code/src code/none; chmod 751 code/src; seq 900 | tee code/a > code/src/twin
        seq 700 | tee kept > code/shared; ln -s a code/link; echo x > code/old");

    let save = || [&["sync"][..], &["checkpoint", "--now"]].map(|words| volume.cairn(words).ok());
    save();
    sh("mv code/old code/renamed");
    save();
    let list = "find code -printf '%p %y %m %l\\n' -type f -exec cksum {} + | sort";
    let before = sh(list);

    // The checkpoint has this file without its data.
    sh(": > code/late");
    save();
    sh("cat kept > code/late; rm -rf code");
    volume.cairn(&["trash", "restore", "code"]).ok();
    sh("test ! -e code/late || cmp kept code/late; rm -f code/late");
    assert_eq!(sh(list), before);
}

#[test]
fn trash_takes_what_it_lacks_from_the_newest_restore_point() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.set(&["restore_points.interval_s=1"]);

    let mount = volume.mount();
    world.run_ok(
        "sh",
        &["-ec", "mkdir -p code/none; cd code; seq 900 | tee a > b; : > c; ln -s a d"],
    );
    world.run_ok("cp", &["-a", "code", &mount.text("")]);
    wait_until("a restore point has every entry", || {
        let newest = "diff -r --no-dereference code $(ls -dv mnt/.restore-points/* | tail -1)/code";
        paste(&world, newest).code == 0
    });

    fs::remove_dir_all(mount.path("code")).unwrap();
    volume.cairn(&["trash", "restore", "code"]).fails(0, &["cairn versions"]);
    world.run_ok("diff", &["-r", "--no-dereference", "code", &mount.text("code")]);
}
