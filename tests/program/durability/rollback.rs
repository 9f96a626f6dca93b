//! Tests that a recovery gives each file its old or its new content, and never guesses which.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::support::{Mount, Random, Volume, World, wait_until};

/// Returns a version of a file that is too large for the journal.
fn version(number: u64) -> Vec<u8> {
    Random::new(number).bytes(1_500_000)
}

/// Replicates `ledger`. Then overwrites it and creates `fresh`, with only the metadata replicated.
fn write_unsent<'w>(volume: &Volume<'w>) -> Mount<'w> {
    let mount = volume.mount();
    fs::write(mount.path("ledger"), version(1)).unwrap();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["queue", "pause"]).ok();
    fs::write(mount.path("ledger"), version(2)).unwrap();
    fs::write(mount.path("fresh"), version(3)).unwrap();
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount
}

fn has_version(mount: &Mount<'_>, number: u64) -> bool {
    fs::read(mount.path("ledger")).is_ok_and(|data| data == version(number))
}

/// Recovers from `b` while `c` is unreachable, and mounts.
fn recover_without_c(world: &World) -> (Volume<'_>, Mount<'_>) {
    fs::rename(world.path("c"), world.path("away")).unwrap();
    let volume = world.folder("recovered");
    let run = volume.cairn(&["--json", "recover", "--from", &world.backend_url("b")]).recovered();
    assert_eq!(run.json()["earlier"]["files"], 0, "{run:?}");
    assert_eq!(run.json()["unreadable"]["files"], 2, "{run:?}");
    assert!(run.stderr.contains("cairn backend remove c --force"), "{run:?}");
    volume.probe_often();
    let (mount, _) = volume.mount_apart(&[]);
    assert!(!has_version(&mount, 1));
    (volume, mount)
}

#[test]
fn late_backend_supplies_an_unrecorded_upload() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    let mount = write_unsent(&volume);
    ["b", "c"].iter().for_each(|name| world.copy(name, &format!("{name}.saved")));
    volume.cairn(&["queue", "resume"]).ok();
    volume.cairn(&["sync"]).ok();
    mount.kill();

    // Only `c` has received the blocks, and neither backend has a record of that.
    world.restore("b", "b.saved");
    for folder in ["names", "journal"] {
        world.run_ok("rm", &["-rf", &format!("c/{folder}")]);
        world.make_dir(&format!("c.saved/{folder}"));
        world.copy(&format!("c.saved/{folder}"), "c");
    }

    let (volume, mount) = recover_without_c(&world);
    mount.kill();
    fs::rename(world.path("away"), world.path("c")).unwrap();
    let (mount, _) = volume.mount_apart(&[]);
    assert!(has_version(&mount, 2));
    assert!(fs::read(mount.path("fresh")).unwrap() == version(3));
}

#[test]
fn rollback_follows_the_last_backends_answer() {
    let world = World::mountable();
    write_unsent(&world.volume(&["b", "c"], "min=2,target=3")).kill();
    let (volume, mount) = recover_without_c(&world);
    fs::rename(world.path("away"), world.path("c")).unwrap();
    wait_until("the file is rolled back", || has_version(&mount, 1));
    wait_until("the file that was never sent is removed", || !mount.path("fresh").exists());
    wait_until("the removal is reported", || {
        volume.cairn(&["events", "--kind", "write_lost"]).ok().stdout.contains("/fresh")
    });
    mount.umount().ok();
}

#[test]
fn rollback_follows_the_removal_of_a_lost_backend() {
    let world = World::mountable();
    write_unsent(&world.volume(&["b", "c"], "min=2,target=3")).kill();
    let (volume, mount) = recover_without_c(&world);
    volume.cairn(&["backend", "remove", "c", "--force"]).fails(6, &["/ledger", "/fresh"]);
    assert!(has_version(&mount, 1) && !mount.path("fresh").exists());
    let events = volume.cairn(&["events", "--kind", "write_lost"]).ok().stdout;
    assert!(events.contains("/ledger") && events.contains("/fresh"), "{events}");
}

#[test]
fn gc_keeps_the_fallback_and_unsent_files_leave_no_name() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.set(&["restore_points.interval_s=0"]);
    let mount = write_unsent(&volume);
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    mount.kill();
    let (volume, run) = world.recover_mixed("b", "recovered");
    assert!(run.stderr.contains("/fresh") && run.stderr.contains("verified: 1 of 2"), "{run:?}");

    let (mount, _) = volume.mount_apart(&[]);
    assert!(has_version(&mount, 1) && !mount.path("fresh").exists());
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn fast_forward_leaves_no_name_for_an_unsent_file() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.mount().umount().ok();
    world.copy("volume", "backup");
    write_unsent(&volume).kill();
    world.restore("volume", "backup");
    let (mount, run) = volume.mount_apart(&[]);
    for text in ["was behind", "/ledger", "/fresh"] {
        assert!(run.stderr.contains(text), "{run:?}");
    }
    assert!(has_version(&mount, 1) && !mount.path("fresh").exists());

    let events = volume.cairn(&["events", "--kind", "write_lost"]).ok().stdout;
    assert!(events.contains("/ledger") && events.contains("/fresh"), "{events}");
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["fsck", "--deep"]).ok();
    mount.umount().ok();
    let (_, run) = world.recover("b", "recovered");
    assert!(run.stderr.contains("verified: 1 of 1"), "{run:?}");
}

#[test]
fn file_replaced_by_rename_is_never_empty() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,wait_on=fsync");
    let mount = volume.mount();
    let names: Vec<String> = (0..20).map(|n| format!("document{n}")).collect();
    names.iter().for_each(|name| fs::write(mount.path(name), format!("old {name}")).unwrap());
    volume.cairn(&["sync"]).ok();

    let mut log = File::create(mount.path("log")).unwrap();
    log.write_all(b"first").and_then(|()| log.sync_all()).unwrap();
    for name in &names {
        fs::write(mount.path("temporary"), format!("new {name}")).unwrap();
        fs::rename(mount.path("temporary"), mount.path(name)).unwrap();
    }

    log.write_all(b"second").and_then(|()| log.sync_all()).unwrap();
    mount.kill();
    let (mount, _) = world.recover("b", "recovered").0.mount_apart(&[]);
    for name in &names {
        let text = fs::read_to_string(mount.path(name)).unwrap();
        assert!(text.ends_with(name), "{name}: {text:?}");
    }
}

/// Creates the open file `ledger` in two synced parts. As a whole, it would bypass the journal.
fn write_journaled_ledger(mount: &Mount<'_>, data: &[u8]) -> File {
    let mut file = File::create(mount.path("ledger")).unwrap();
    for part in [&data[..1000], &data[1000..]] {
        file.write_all(part).and_then(|()| file.sync_all()).unwrap();
    }
    file
}

#[test]
fn journal_repairs_a_damaged_staging_file() {
    let damages: [fn(&std::path::Path); 3] = [
        |path| {
            File::options().write(true).open(path).unwrap().write_all_at(&[0; 4096], 8192).unwrap();
        },
        |path| File::options().write(true).open(path).unwrap().set_len(4096).unwrap(),
        |path| fs::remove_file(path).unwrap(),
    ];

    for (number, damage) in damages.into_iter().enumerate() {
        let world = World::mountable();
        let volume = world.volume(&["b"], "min=2,target=2");
        volume.set(&["commit.replicate_open_s=3600"]);
        let mount = volume.mount();
        let data = &version(1)[..600_000];
        let file = write_journaled_ledger(&mount, data);
        mount.kill();
        drop(file);

        let mut staged = fs::read_dir(volume.dir.join("store/staging")).unwrap();
        damage(&staged.next().unwrap().unwrap().path());
        if number == 0 {
            // A command on the unmounted volume seals the file too.
            volume.status();
        }

        let mount = volume.mount();
        assert!(fs::read(mount.path("ledger")).unwrap() == data, "damage {number}");
        wait_until("the repair is reported", || {
            volume.cairn(&["events", "--kind", "copy_repaired"]).ok().stdout.contains("ledger")
        });
        mount.umount().ok();
        let (mount, _) = world.recover("b", "recovered").0.mount_apart(&[]);
        assert!(fs::read(mount.path("ledger")).unwrap() == data, "damage {number}");
    }
}

#[test]
fn damaged_staging_file_waits_for_the_journal() {
    for is_damaged in [false, true] {
        let world = World::mountable();
        let volume = world.volume(&["b"], "min=2,target=2");
        volume.set(&["commit.replicate_open_s=3600", "commit.interval_s=3600"]);
        volume.probe_often();

        let mount = volume.mount();
        let mut data = version(1)[..600_000].to_vec();
        let file = write_journaled_ledger(&mount, &data);
        if !is_damaged {
            // A later write in place changes the synced bytes too.
            data[8192..12_288].fill(0);
            file.write_all_at(&[0; 4096], 8192).unwrap();
        }

        mount.kill();
        drop(file);
        let staged = fs::read_dir(volume.dir.join("store/staging")).unwrap().next().unwrap();
        let staged = File::options().write(true).open(staged.unwrap().path()).unwrap();
        staged.write_all_at(&[0; 4096], 8192).unwrap();
        fs::rename(world.path("b"), world.path("away")).unwrap();
        let mount = volume.mount();
        assert_eq!(fs::read(mount.path("ledger")).is_err(), is_damaged);
        assert_eq!(volume.conditions().contains(&"unreadable_files".to_owned()), is_damaged);

        fs::rename(world.path("away"), world.path("b")).unwrap();
        wait_until("the file opens", || File::open(mount.path("ledger")).is_ok());
        assert!(fs::read(mount.path("ledger")).unwrap() == data, "damaged: {is_damaged}");
        wait_until("the state is ok", || volume.status()["state"] == "ok");
    }
}

#[test]
fn damage_without_a_journal_is_reported() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,level=LOCAL_DURABILITY");
    volume.set(&["commit.replicate_open_s=3600"]);
    let mount = volume.mount();
    let mut file = File::create(mount.path("ledger")).unwrap();
    file.write_all(&version(1)).and_then(|()| file.sync_all()).unwrap();
    mount.kill();

    let staged = fs::read_dir(volume.dir.join("store/staging")).unwrap().next().unwrap();
    let staged = File::options().write(true).open(staged.unwrap().path()).unwrap();
    staged.write_all_at(b"damage", 70_000).unwrap();
    let _mount = volume.mount();
    wait_until("the damage is reported", || {
        let events = volume.cairn(&["events", "--kind", "copy_corrupt"]).ok().stdout;
        events.contains("ledger") && events.contains("65536")
    });
}

#[test]
fn copy_without_empty_folders_recovers() {
    let world = World::mountable();
    let mount = world.volume_on(&[world.archives_url("car", "b")], "min=2,target=2").mount();
    fs::write(mount.path("note"), "small").unwrap();
    mount.umount().ok();
    fs::rename(world.path("b"), world.path("copy")).unwrap();
    world.run_ok("find", &["copy", "-type", "d", "-empty", "-delete"]);
    assert!(!world.path("copy/blocks").exists());

    let (mount, _) = world.recover("copy", "recovered").0.mount_apart(&["--read-only"]);
    assert_eq!(fs::read(mount.path("note")).unwrap(), b"small");
    assert!(!world.path("copy/blocks").exists());
}

#[test]
fn drill_beside_a_writer_finds_no_conflict() {
    let world = World::mountable();
    let mount = world.volume(&["b", "c"], "min=2,target=3").mount();
    let mut log = File::create(mount.path("log")).unwrap();
    log.write_all(b"entry\n").and_then(|()| log.sync_all()).unwrap();
    let stop = AtomicBool::new(false);
    let runs = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Acquire) {
                log.write_all(b"entry\n").and_then(|()| log.sync_all()).unwrap();
            }
        });
        let words = ["--json", "recover", "--from", &world.backend_url("b")];
        let runs = ["first", "second", "third"].map(|name| world.folder(name).cairn(&words));
        stop.store(true, Ordering::Release);
        runs
    });

    for run in runs {
        assert!(!run.stderr.contains("diverged"), "{run:?}");
        assert_eq!(run.ok().json()["conflicts"], 0);
    }
}

#[test]
fn read_only_mount_does_not_promise_uploads() {
    let world = World::mountable();
    let mount = world.volume(&["b"], "min=2,target=2").mount();
    let mut log = File::create(mount.path("log")).unwrap();
    log.write_all(&[1; 5000]).and_then(|()| log.sync_all()).unwrap();
    mount.kill();
    let (drill, _) = world.recover("b", "drill");
    let _files = drill.mount_apart(&["--read-only"]);
    let status = drill.cairn(&["status"]).stdout;
    assert!(status.contains("it uploads nothing") && !status.contains("heal --wait"), "{status}");
}

#[test]
fn unsent_version_in_a_restore_point_is_no_lost_file() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["queue", "pause"]).ok();

    let draft = version(1);
    let mut file = File::create(mount.path("draft")).unwrap();
    file.write_all(&draft).unwrap();
    wait_until("a point has the open file", || {
        let mut points =
            fs::read_dir(mount.path(".restore-points")).into_iter().flatten().flatten();
        points.any(|point| fs::read(point.path().join("draft")).is_ok_and(|data| data == draft))
    });
    file.write_all(b"more").unwrap();
    drop(file);
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.kill();

    let (recovered, _) = world.recover_mixed("b", "recovered");
    recovered.cairn(&["fsck", "--deep"]).ok();
}
