//! Old copies of a volume folder: fast-forwards, conflicts, and repairs from checkpoints.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use crate::support::{
    Mount, Volume, World, content, has_block_of, run, snapshot, wait_until, write_files,
};

/// Returns a volume that has only file 0, while its backends also have files 1 and 2.
fn behind(world: &World) -> Volume<'_> {
    let volume = world.volume(&["b", "c"], "");
    write_files(&volume.mount().at, 0..1);
    world.copy("volume", "backup");
    write_files(&volume.mount().at, 1..3);
    world.restore("volume", "backup");
    volume
}

fn set_reachable(world: &World, reachable: bool) {
    for name in ["b", "c"] {
        let here = world.path(name);
        let away = world.path(&format!("{name}.away"));
        let (from, to) = if reachable { (away, here) } else { (here, away) };
        fs::rename(from, to).unwrap();
    }
}

/// Like [`behind`], but the folder got files 3 to 6, and so more checkpoints, while offline.
fn diverged(world: &World) -> (Volume<'_>, Mount<'_>) {
    let volume = behind(world);
    set_reachable(world, false);
    let mount = volume.mount();
    for n in 3..7 {
        mount.try_write(n).unwrap();
        volume.cairn(&["checkpoint", "--now"]).may_fail();
    }

    set_reachable(world, true);
    volume.cairn(&["heal"]).may_fail();
    wait_until("the conflict is detected", || volume.conditions().contains(&"conflict".into()));
    volume.cairn(&["heal", "--wait"]).ok();
    (volume, mount)
}

#[test]
fn stale_copy_fast_forwards_and_keeps_newer_data() {
    let world = World::mountable();
    let volume = behind(&world);
    let (mount, run) = volume.mount_apart(&[]);
    assert!(run.stderr.contains("was behind"), "{run:?}");
    write_files(&mount.at, 3..5);
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    mount.umount().ok();
    world.recover("b", "again").0.mount().assert_files(&[0, 1, 2, 3, 4]);
}

#[test]
fn a_laptop_and_a_desktop_take_turns() {
    let world = World::mountable();
    let laptop = world.volume(&["b", "c"], "");
    write_files(&laptop.mount().at, 0..1);
    let (desktop, _) = world.recover("b", "desktop");
    for (n, volume) in [(1, &desktop), (2, &laptop), (3, &desktop), (4, &laptop)] {
        let mount = volume.mount();
        mount.assert_files(&(0..n).collect::<Vec<_>>());
        write_files(&mount.at, n..n + 1);
        wait_until("the status is ok", || volume.status()["state"] == "ok");
    }
}

#[test]
fn conflict_keeps_both_sides_until_resolved() {
    let world = World::mountable();
    let (volume, mount) = diverged(&world);
    volume.cairn(&["status", "--check"]).fails(6, &["diverged"]);
    assert!(volume.cairn(&["status"]).ok().stdout.contains("CONFLICT"));
    wait_until("the alarm is raised", || volume.alarm("conflict").is_some());
    volume.cairn(&["gc", "--backend", "b", "--run", "--no-grace"]).fails(1, &["conflict"]);
    let listed = volume.cairn(&["--json", "conflict", "ls"]).ok().json();
    assert_eq!(listed["conflicts"][0]["files"], 3);
    let shown = volume.cairn(&["conflict", "show"]).ok().stdout;
    assert!(shown.contains("only theirs  /f1") && shown.contains("only mine    /f3"), "{shown}");
    assert!(!shown.contains("/f0"), "{shown}");
    // The conflict is stored on the backends, so it outlives the volume directory.
    let (_, recovery) = world.recover("c", "drill");
    assert!(recovery.stderr.contains("1 conflict"), "{recovery:?}");

    let theirs = world.make_dir("theirs");
    volume.cairn(&["conflict", "show", "--mount", theirs.to_str().unwrap()]).ok();

    let copied = fs::copy(theirs.join("f1"), mount.path("f1"));
    let busy = volume.cairn(&["conflict", "resolve", "--keep", "mine"]);
    world.cairn(&[Path::new("umount"), &theirs]).ok();
    copied.unwrap();
    busy.fails(5, &["unmount it first"]);
    volume.cairn(&["conflict", "resolve", "--keep", "mine"]).ok();
    volume.cairn(&["conflict", "show"]).fails(3, &["no conflict"]);
    volume.cairn(&["sync"]).ok();
    wait_until("the status is ok", || volume.status()["state"] == "ok");
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    assert!(!has_block_of(&world.path("b"), 2));

    mount.umount().ok();
    let (again, _) = world.recover("b", "again");
    again.mount().assert_files(&[0, 1, 3, 4, 5, 6]);
    assert!(!again.conditions().contains(&"conflict".into()));
}

#[test]
fn keeping_their_side_replaces_the_tree() {
    let world = World::mountable();
    let (volume, mount) = diverged(&world);
    volume.cairn(&["conflict", "resolve", "--keep", "theirs"]).fails(5, &["unmount it"]);
    mount.umount().ok();
    volume.cairn(&["conflict", "resolve", "--keep", "theirs"]).ok();
    let mount = volume.mount();
    mount.assert_files(&[0, 1, 2]);

    wait_until("the status is ok", || volume.status()["state"] == "ok");
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
    world.recover_without(&["b"], "c", "again").mount().assert_files(&[0, 1, 2]);
}

#[test]
fn a_crash_during_a_fast_forward_loses_nothing() {
    for point in ["rebuild.staged", "rebuild.moved:1", "rebuild.moved:2", "rebuild.moved:3"] {
        let world = World::mountable();
        let volume = behind(&world);
        let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
        command.args(["sync", "--volume", &volume.text()]).env("CAIRN_CRASH_AT", point);
        let died = run(command, Duration::from_mins(1));
        assert!(died.stderr.contains("killed at rebuild."), "{point}: {died:?}");
        volume.mount().assert_files(&[0, 1, 2]);
        volume.cairn(&["fsck", "--deep"]).ok();
    }
}

#[test]
fn bad_backend_files_do_not_block_checkpoint_or_recovery() {
    let world = World::mountable();
    let urls = [world.backend_url("b"), world.archives_url("car", "c")];
    let volume = world.volume_on(&urls, "min=3,target=3,on_degraded=fail");
    write_files(&volume.mount().at, 0..3);
    world.run_ok("find", &["b/names", "c/names", "-name", "*-second-*", "-delete"]);

    for root in ["b", "c"].map(|name| world.path(name)) {
        let all: Vec<_> = snapshot(&root).into_keys().map(|path| root.join(path)).collect();
        let names: Vec<_> =
            all.iter().filter(|p| p.to_string_lossy().contains("/manifest-")).collect();
        let duplicate = format!("{}.sync-conflict-20260101", names[names.len() - 1].display());
        fs::copy(names[0], duplicate).unwrap();
        fs::write(names[0], "").unwrap();
        fs::write(names[names.len() - 1], b"\xff\xfe").unwrap();
        for dir in all.iter().filter(|path| path.is_dir()).chain([&root]) {
            fs::create_dir_all(dir.join("@eaDir")).unwrap();
            for name in [".DS_Store", "._x.car", "Thumbs.db", "desktop.ini", "@eaDir/index"] {
                fs::write(dir.join(name), b"\x00\x01foreign").unwrap();
            }
        }
    }

    let mount = volume.mount();
    volume.cairn(&["heal", "--wait"]).ok();
    mount.try_write(3).unwrap();
    volume.cairn(&["gc", "--backend", "b", "--run", "--no-grace"]).ok();
    volume.cairn(&["gc", "--backend", "c", "--run", "--no-grace"]).ok();
    mount.kill();
    assert!(world.path("b/blocks/Thumbs.db").exists() && world.path("c/packs/._x.car").exists());

    for (url, other) in [(&urls[0], "c"), (&urls[1], "b")] {
        fs::rename(world.path(other), world.path("away")).unwrap();
        let again = world.folder(&format!("without-{other}"));
        again.cairn(&["recover", "--from", url]).ok();
        again.mount_with(&["--read-only"]).assert_files(&[0, 1, 2, 3]);
        fs::rename(world.path("away"), world.path(other)).unwrap();
    }
}

#[test]
fn corrupt_wal_is_repaired_from_local_checkpoints() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "");
    set_reachable(&world, false);
    let mount = volume.mount();
    write_files(&mount.at, 0..8);

    let image = fs::File::create(mount.path("image")).unwrap();
    for offset in [40 << 20, 0] {
        image.write_all_at(&content(7), offset).unwrap();
        image.sync_all().unwrap();
    }
    drop(image);
    let expected = fs::read(mount.path("image")).unwrap();
    drop(mount);

    let mut logs = snapshot(&volume.dir.join("meta")).into_keys();
    let log = logs.find(|path| path.extension().is_some_and(|end| end == "log")).unwrap();
    let log = volume.dir.join("meta").join(log);
    let mut bytes = fs::read(&log).unwrap();
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    bytes[used / 3] ^= 4;
    fs::write(&log, bytes).unwrap();

    volume.cairn(&["status"]).fails(6, &["--repair"]);
    volume.cairn(&["fsck", "--repair"]).ok();
    volume.cairn(&["fsck", "--deep"]).ok();
    let mount = volume.mount();
    assert!(fs::read(mount.path("image")).unwrap() == expected);
    fs::remove_file(mount.path("image")).unwrap();
    mount.assert_files(&(0..8).collect::<Vec<_>>());
    set_reachable(&world, true);
    volume.cairn(&["heal", "--wait"]).ok();
    wait_until("the status is ok", || volume.status()["state"] == "ok");
}

#[test]
fn recovery_restores_settings_and_lists_hooks() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "");
    volume.set(&["replication.collect_grace_s=2592000", "replication.automatic=false"]);
    let path = volume.dir.join("cairn.toml");
    let hook = "[[hooks]]\non = [\"below_min\"]\ncommand = [\"/bin/true\", \"hook-secret\"]\n";
    fs::write(&path, format!("{}\n{hook}", fs::read_to_string(&path).unwrap())).unwrap();
    write_files(&volume.mount().at, 0..1);

    let (again, run) = world.recover("b", "again");
    let settings = fs::read_to_string(again.dir.join("cairn.toml")).unwrap();
    assert!(
        settings.contains("collect_grace_s = 2592000") && settings.contains("automatic = false")
    );
    assert!(
        run.stderr.contains("not restored: hook") && run.stderr.contains("below_min"),
        "{run:?}"
    );

    let mut grep = world.command("grep");
    assert_eq!(grep.args(["-r", "hook-secret", "b"]).status().unwrap().code(), Some(1));
}

/// The archive has a volume that was killed while mounted. It has files 0 to 2 on the backends `b`
/// and `c`, and lists `b` a second time with a trailing slash.
#[test]
fn first_release_volume_merges_duplicate_backend() {
    let world = World::mountable();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/released-volume.tar.gz");
    let mut tar = world.command("tar");
    tar.args(["--no-same-owner", "-xzf", archive]);
    run(tar, Duration::from_mins(1)).ok();
    let volume = world.folder("volume");
    let path = volume.dir.join("cairn.toml");
    let settings = fs::read_to_string(&path).unwrap();
    fs::write(&path, settings.replace("/srv/cairn/", world.path("").to_str().unwrap())).unwrap();
    world.recover("c", "drill").0.mount_with(&["--read-only"]).assert_files(&[0, 1, 2]);

    let blocks = snapshot(&world.path("b/blocks"));
    let (mount, run) = volume.mount_apart(&[]);
    assert!(run.stderr.contains("same storage"), "{run:?}");
    assert!(blocks.keys().all(|path| world.path("b/blocks").join(path).exists()));
    write_files(&mount.at, 3..4);
    wait_until("the status is ok", || volume.status()["state"] == "ok");
    assert_eq!(volume.status()["safety"]["backends"].as_array().unwrap().len(), 2);
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    mount.umount().ok();
    world.recover("b", "again").0.mount().assert_files(&[0, 1, 2, 3]);
}
