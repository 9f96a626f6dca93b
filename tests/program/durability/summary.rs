//! Tests that the summary and the exit code of a recovery are true, and that it resumes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};

use crate::support::{Random, World, all_read, find_stored, run, wait_until, write_files};

#[test]
fn file_with_a_missing_leaf_is_not_readable() {
    // The second is too large for one pack, so its root stays there too.
    for (setting, mebibytes) in [("packs=0", 3), ("pack_size=4MiB", 9)] {
        let world = World::mountable();
        let from = format!("{}&{setting}", world.backend_url("b"));
        let volume = world.volume_on(std::slice::from_ref(&from), "min=2,target=2");
        let mount = volume.mount();
        let data = Random::new(1).bytes(mebibytes << 20);
        fs::write(mount.path("large"), &data).unwrap();
        mount.try_write(1).unwrap();
        volume.cairn(&["sync"]).ok();
        mount.umount().ok();

        let leaf = find_stored(&world.path("b"), &data[1 << 20..2 << 20]).unwrap();
        fs::remove_file(leaf.path).unwrap();
        let recovered = world.folder("recovered");
        let words = ["/large", "not verified: 1 of 2", "can be mounted"];
        recovered.cairn(&["recover", "--from", &from]).fails(6, &words);
        assert!(recovered.conditions().contains(&"unreadable_files".to_owned()));
    }
}

#[test]
fn deleted_open_file_is_not_counted() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    fs::write(mount.path("kept"), [1; 100]).unwrap();
    fs::write(mount.path("deleted"), [2; 5000]).unwrap();
    let _open = File::open(mount.path("deleted")).unwrap();
    fs::remove_file(mount.path("deleted")).unwrap();
    volume.cairn(&["checkpoint", "--now"]).ok();
    let (_, run) = world.recover("b", "recovered");
    assert!(run.stdout.contains("Recovered 1 file (100 B)"), "{run:?}");
    assert!(run.stderr.ends_with("not verified: 1 of 1\n"), "{run:?}");
}

#[test]
fn full_download_names_a_corrupt_file_and_fetches_the_others() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let data = Random::new(1).bytes(3 << 20);
    fs::write(mount.path("large"), &data).unwrap();
    write_files(&mount.at, 0..100);
    mount.umount().ok();
    find_stored(&world.path("b"), &data[..1 << 20]).unwrap().flip(100);

    let recovered = world.folder("recovered");
    let words = ["1 file has no reachable intact copy (/large)"];
    recovered.cairn(&["recover", "--from", &world.backend_url("b"), "--full"]).fails(6, &words);
    fs::remove_dir_all(world.path("b")).unwrap();
    all_read(&recovered.mount_apart(&["--read-only"]).0.at, 100);
}

#[test]
fn damaged_newest_checkpoint_is_no_success() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    for number in [1, 2] {
        world.run_ok("sh", &["-c", "grep -rla ^PAR1 b/blocks >earlier || true"]);
        let mount = volume.mount();
        mount.try_write(number).unwrap();
        mount.umount().ok();
    }

    world.remove_second_copies("b");
    let delete = "grep -rla ^PAR1 b/blocks | grep -vFf earlier | xargs rm -v";
    assert_ne!(world.run_ok("sh", &["-c", delete]), "");

    let recovered = world.folder("recovered");
    let words = ["a newer checkpoint is damaged", "can be mounted"];
    recovered.cairn(&["recover", "--from", &world.backend_url("b")]).fails(6, &words);
    recovered.mount_apart(&["--read-only"]).0.assert_files(&[1]);
}

#[test]
fn file_of_a_cache_with_one_copy_survives_two_recoveries() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=1");
    let mount = volume.mount_with(&["--local-role", "cache"]);
    mount.try_write(1).unwrap();
    mount.kill();
    let second = world.recover("b", "second").0;
    let mount = second.mount_apart(&["--take-over"]).0;
    mount.try_write(2).unwrap();
    mount.umount().ok();
    world.recover("b", "third").0.mount_apart(&["--read-only"]).0.assert_files(&[1, 2]);
}

#[test]
fn damage_inside_the_journal_is_no_success() {
    recover_from_damaged_journal(false);
}

#[test]
fn damaged_patch_before_the_checkpoint_is_no_success() {
    recover_from_damaged_journal(true);
}

/// Flips a byte of the one record that has `wanted`.
fn damage_journal(world: &World, wanted: &[u8]) {
    let mut damaged = 0;
    for segment in fs::read_dir(world.path("b/journal")).unwrap() {
        let path = segment.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(wanted.len()).position(|window| window == wanted) {
            let file = File::options().write(true).open(&path).unwrap();
            file.write_all_at(&[!bytes[at]], at as u64).unwrap();
            damaged += 1;
        }
    }
    assert_eq!(damaged, 1);
}

fn recover_from_damaged_journal(has_later_checkpoint: bool) {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let interval = if has_later_checkpoint { 1 } else { 3600 };
    let interval = format!("checkpoint.delta_interval_s={interval}");
    volume.set(&["commit.replicate_open_s=3600", &interval]);
    let mount = volume.mount();
    let mut file = File::create(mount.path("ledger")).unwrap();
    let entry = |number| Random::new(number).bytes(2000);
    for number in 0..12 {
        file.write_all(&entry(number)).and_then(|()| file.sync_all()).unwrap();
    }

    // Starting a command would close a copy of the descriptor, and so seal the file.
    let folder = fs::read_dir(world.path("b/names/volumes")).unwrap().next().unwrap().unwrap();
    let newest = || {
        let names = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let names = names.map(|name| name.into_string().unwrap());
        names.filter_map(|name| name.strip_prefix("manifest-")?.parse::<u64>().ok()).max()
    };
    for round in (0..3).filter(|_| has_later_checkpoint) {
        let before = newest();
        fs::create_dir(mount.path(&round.to_string())).unwrap();
        wait_until("a checkpoint is published", || newest() > before);
    }
    mount.kill();

    damage_journal(&world, &entry(9));
    let words = ["recover", "--from", &world.backend_url("b")];
    world.folder("recovered").cairn(&words).fails(6, &["the journal is damaged", "/ledger"]);
}

#[test]
fn files_created_after_a_damaged_record_are_named() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.set(&["commit.replicate_open_s=3600", "checkpoint.delta_interval_s=3600"]);
    let mount = volume.mount();
    mount.try_write(0).unwrap();
    let entry = Random::new(1).bytes(2000);
    let mut ledger = File::create(mount.path("ledger")).unwrap();
    ledger.write_all(&entry).and_then(|()| ledger.sync_all()).unwrap();
    fs::create_dir(mount.path("new")).unwrap();
    let mut later = File::create(mount.path("new/later")).unwrap();
    later.write_all(b"text").and_then(|()| later.sync_all()).unwrap();
    mount.kill();

    damage_journal(&world, &entry);
    let words = ["recover", "--from", &world.backend_url("b")];
    world.folder("recovered").cairn(&words).fails(6, &["\n  /new/later\n"]);
}

#[test]
fn interrupted_recovery_keeps_its_downloads() {
    let world = World::mountable();
    let mount = world.volume(&["b"], "min=2,target=2").mount();
    mount.try_write(1).unwrap();
    mount.umount().ok();
    let words = ["recover", "--from", &world.backend_url("b"), "--volume", "recovered"];
    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(words).env("CAIRN_CRASH_AT", "recover.loaded");
    assert_ne!(run(command, crate::support::PATIENCE).code, 0);

    let table = world.run_ok("find", &["recovered", "-name", "inodes.parquet"]);
    world.run_ok("touch", &["-d", "@1", table.trim()]);
    world.cairn(&words).ok();
    assert_eq!(fs::metadata(world.path(table.trim())).unwrap().mtime(), 1);
    world.folder("recovered").mount().assert_files(&[1]);
}
