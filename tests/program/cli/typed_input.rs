//! Tests that paths, times, policies and settings mean what the user typed, or are refused.

use std::fs;
use std::time::Duration;

use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;

use crate::support::{Run, World, run};

#[test]
fn typed_values_reach_a_mounted_volume() {
    let world = World::mountable();
    let volume = world.volume(&[], "Min = 1; Target = 2");
    let mount = volume.mount();

    volume.cairn(&["backend", "add", " ~/home-disk?Domain=z"]).ok();
    assert!(world.path("home-disk/blocks").is_dir() && !world.path(" ~").exists());
    volume
        .cairn(&["backend", "add", &world.text("not/mounted/cairn")])
        .fails(2, &["mount the disk"]);
    assert!(!world.path("not").exists());

    volume.set(&["replication.grace_s=1h", "capacity.alarm_bytes=1.5 TB", "log.level=Warning"]);
    volume.cairn(&["config", "set", "log.level=loud"]).fails(2, &["not a log level"]);
    let saved = fs::read_to_string(volume.dir.join("cairn.toml")).unwrap();
    for text in ["grace_s = 3600", "= \"1500GB\"", "level = \"warn\"", "home-disk?domain=z"] {
        assert!(saved.contains(text), "{text}: {saved}");
    }

    fs::create_dir_all(mount.path("a/b")).unwrap();
    let set = |text: &str| {
        setxattr(mount.path("a"), "user.cairn.policy", text.as_bytes(), XattrFlags::empty())
    };
    set("Target = 4; Max = 7\n").unwrap();
    assert_eq!(set("max=5,max=6"), Err(Errno::INVAL));
    let inherited = world.cairn_ok(&["policy", "show", &mount.text("a/b")]);
    assert!(inherited.contains("min=1,target=4,max=7"), "{inherited}");
    volume.cairn(&["policy", "set", "min=1,min=2"]).fails(2, &["set twice"]);
    volume.cairn(&["policy", "set", "min=4"]).fails(2, &["write min=4,target=4"]);
}

/// Runs `cairn` for a user whose clock is three hours ahead of UTC.
fn cairn_in_the_east(world: &World, words: &[&str]) -> Run {
    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.env("TZ", "EAST-3").args(words);
    run(command, Duration::from_mins(2))
}

/// Returns what that user's clock shows `hours` from now.
fn eastern_clock(hours: i64) -> String {
    let time = jiff::Timestamp::now() + jiff::SignedDuration::from_hours(3 + hours);
    time.strftime("%F %T").to_string()
}

#[test]
fn time_without_a_zone_must_select_one_state() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    let file = mount.text("file");
    let backups = world.text("backups");
    fs::write(&file, "saved").unwrap();
    volume.cairn(&["snapshot", "create", "saved"]).ok();
    world.cairn(&["backup", "create", &mount.text(""), "--to", &backups]).ok();
    fs::write(&file, "current").unwrap();

    // As local time, this is before every saved state, and as UTC after them.
    let doubtful = eastern_clock(-1);
    let as_utc = format!("{}Z", doubtful.replace(' ', "T"));
    let as_local = format!("{doubtful} +03:00");
    for words in [
        &["restore", &file, "--at", &doubtful][..],
        &["restore", &file, "--at", &doubtful, "--to", "outside"],
        &["diff", &doubtful, "now", &file],
        &["inventory", &mount.text(""), "--at", &doubtful, "-o", "list.csv"],
        &["backup", "files", "--from", &backups, "--at", &doubtful],
        &["backup", "restore", "--from", &backups, "--at", &doubtful, "--to", "restored"],
    ] {
        cairn_in_the_east(&world, words).fails(2, &["selects different", &as_utc, &as_local]);
    }
    assert_eq!(fs::read_to_string(&file).unwrap(), "current");

    // Both readings are after every saved state, although that in another zone would not be.
    let harmless = eastern_clock(1);
    cairn_in_the_east(&world, &["diff", &harmless, "now", &file]).ok();
    cairn_in_the_east(&world, &["backup", "files", "--from", &backups, "--at", &harmless]).ok();

    volume.cairn(&["snapshot", "create", &doubtful]).ok();
    cairn_in_the_east(&world, &["diff", &doubtful, "now", &file]).ok();
}

#[test]
fn snapshot_named_now_hides_nothing() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    let file = mount.text("file");
    fs::write(&file, "saved").unwrap();
    volume.cairn(&["snapshot", "create", "now"]).ok();
    volume.cairn(&["snapshot", "create", "later"]).ok();
    fs::write(&file, "current").unwrap();
    volume.cairn(&["sync"]).may_fail();

    assert!(world.cairn_ok(&["diff", "later", "now", &file]).contains("M /file"));
    world.cairn(&["restore", &file, "--at", ".snapshots/now", "--to", "outside"]).ok();
    assert_eq!(fs::read_to_string(world.path("outside")).unwrap(), "saved");
}

#[test]
fn secret_in_any_argument_is_not_repeated() {
    let world = World::new();
    let volume = world.volume(&[], "min=1,target=1");
    for url in [
        "s3://KEY:/hidden@127.0.0.1/v?endpoint=http://127.0.0.1:1",
        "webdav://me:hidden?x=1@127.0.0.1:1/v",
        "webdav://me:hidden#x@127.0.0.1:1/v",
        "etcd://me:hidden/a?b@127.0.0.1:1/lab",
        "webdav://127.0.0.1:1/v?password=hidden",
        "webdav://hidden@127.0.0.1:1/v",
    ] {
        for words in [
            &["backend", "add", url][..],
            &["backend", "test", url],
            &["backend", "remove", url],
            &["backup", "ls", "--from", url],
            &["version", url],
            &["mount", "mnt", "-o", &format!("folow={url}")],
        ] {
            let refused = volume.cairn(words);
            let output = format!("{}{}", refused.stdout, refused.stderr);
            assert!(!output.is_empty() && !output.contains("hidden"), "{words:?}: {output}");
        }
    }
}

#[test]
fn backends_inside_each_other_are_refused() {
    let world = World::new();
    let volume = world.volume(&["b"], "min=1,target=1");
    let outer = world.backend_url("b");
    let inner = outer.replacen('?', "/inner?", 1).replace("=b", "=inner");
    volume.cairn(&["backend", "add", &inner]).fails(2, &["inside each other"]);

    let outer = world.text("outer");
    let inner = world.text("outer/blocks");
    for [first, second] in [[&outer, &inner], [&inner, &outer]] {
        let init = ["init", "--backend", first, "--backend", second];
        world.folder("other").cairn(&init).fails(2, &["inside each other"]);
    }
    assert!(!world.path("outer").exists());
}

#[test]
fn test_of_a_new_directory_leaves_nothing() {
    let world = World::new();
    let disk = world.make_dir("disk");
    for path in ["disk", "disk/cairn"] {
        world.cairn(&["backend", "test", "--make", &world.text(path)]).ok();
    }
    let mistyped = world.text("disk/typo/cairn");
    world.cairn(&["backend", "test", "--make", &mistyped]).fails(2, &["does not exist"]);
    assert_eq!(fs::read_dir(disk).unwrap().count(), 0);
}
