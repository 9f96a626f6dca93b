//! `fsck --repair` keeps the files that only the damaged volume has.

use std::fs;
use std::io::Write;

use super::corruption::{files, flip};
use crate::support::{Volume, World, write_files};

/// Leaves files 0 to 7, of which the last four are in no checkpoint, and metadata that does not open.
fn crash_with_damage(volume: &Volume<'_>, is_log_flushed: bool) {
    volume.set(&["checkpoint.delta_interval_s=3600"]);
    let mount = volume.mount();
    write_files(&mount.at, 0..4);
    if is_log_flushed {
        (0..3000).for_each(|n| fs::create_dir(mount.path(&format!("{n:200}"))).unwrap());
        (0..3000).for_each(|n| fs::remove_dir(mount.path(&format!("{n:200}"))).unwrap());
    }
    mount.umount().ok();

    let mount = volume.mount();
    (4..9).for_each(|n| mount.try_write(n).unwrap());
    fs::remove_file(mount.path("f8")).unwrap();
    mount.try_write(7).unwrap();
    mount.kill();
    fs::write(volume.dir.join("meta/version"), "????").unwrap();
}

#[test]
fn repair_keeps_the_changes_after_the_last_checkpoint() {
    let all: Vec<usize> = (0..8).collect();
    for (backends, is_log_flushed) in [(&[][..], false), (&[], true), (&["b"], false)] {
        let world = World::mountable();
        let volume = world.volume(backends, &format!("min={0},target={0}", 1 + backends.len()));
        crash_with_damage(&volume, is_log_flushed);

        volume.cairn(&["fsck", "--repair"]).fails(0, &["and the log after it"]);
        volume.cairn(&["fsck", "--deep"]).ok();
        let mount = volume.mount();
        mount.assert_files(&all);
        assert!(!volume.conditions().contains(&"conflict".to_owned()));
        mount.umount().ok();

        // The checkpoints have those changes too.
        fs::remove_dir_all(volume.dir.join("meta")).unwrap();
        volume.cairn(&["fsck", "--repair"]).fails(6, &["may lack its latest changes"]);
        volume.mount().assert_files(&all);
        for backend in backends {
            world.recover(backend, "recovered").0.mount().assert_files(&all);
        }
    }
}

#[test]
fn repair_that_loses_the_writes_to_an_open_file_fails() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,level=LOCAL_DURABILITY");
    volume.mount().umount().ok();
    let mount = volume.mount();
    let mut log = fs::File::create(mount.path("log")).unwrap();
    log.write_all(&vec![7; 1_300_000]).and_then(|()| log.sync_all()).unwrap();
    mount.kill();
    drop(log);
    fs::write(volume.dir.join("meta/version"), "????").unwrap();

    volume.cairn(&["fsck", "--repair"]).fails(6, &["the last writes to /log are lost"]);
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn repair_goes_past_a_damaged_checkpoint() {
    for kind in ["/manifest-", "/delta-"] {
        let world = World::mountable();
        let volume = world.volume(&[], "min=1,target=1");
        let mount = volume.mount();
        for n in 0..3 {
            mount.try_write(n).unwrap();
            volume.cairn(&["checkpoint", "--now"]).ok();
        }
        mount.kill();
        fs::write(volume.dir.join("meta/version"), "????").unwrap();
        let written = files(&volume.dir.join("checkpoints"));
        flip(written.iter().rfind(|path| path.to_str().unwrap().contains(kind)).unwrap());

        volume.cairn(&["fsck", "--repair"]).ok();
        volume.mount().assert_files(&[0, 1, 2]);
        fs::remove_dir_all(volume.dir.join("meta")).unwrap();
        volume.cairn(&["fsck", "--repair"]).fails(6, &["may lack its latest changes"]);
        volume.mount().assert_files(&[0, 1, 2]);
    }
}

#[test]
fn fsck_reports_all_damage_that_a_repair_would_find() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,wait_on=fsync");
    let mount = volume.mount();
    (0..1500).for_each(|n| fs::write(mount.path(&format!("f{n}")), format!("{n:200}")).unwrap());
    mount.umount().ok();
    let tables = files(&volume.dir.join("meta/keyspaces/1/tables"));
    let table = tables.iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let intact = fs::read(table).unwrap();

    // The end of a table has its filter and index, which a scan does not need.
    for percent in (5..=80).step_by(5) {
        let damaged = world.folder(&format!("damaged-{percent}"));
        world.run_ok("cp", &["-a", &volume.text(), &damaged.text()]);
        let mut bytes = intact.clone();
        bytes[intact.len() * percent / 100] ^= 1;
        fs::write(damaged.dir.join(table.strip_prefix(&volume.dir).unwrap()), bytes).unwrap();

        damaged.cairn(&["fsck"]).fails(6, &["--repair"]);
    }
}
