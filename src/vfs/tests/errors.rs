//! Tests how deferred write failures are reported, and the state that they leave.

use super::support::volume::{Storage, TestVolume};
use crate::metadata::{keys, transact};
use crate::runtime::Shutdown;
use crate::types::{FileKind, Ino, Name};
use crate::vfs::{HandleId, OpenOptions};
use std::time::Duration;

const WRITE: OpenOptions =
    OpenOptions { write: true, truncate: false, append: false, no_access_time: false };

/// Returns a volume in which files above 1 KiB get their own staging file.
fn world(policy: &str) -> TestVolume {
    TestVolume::new(Storage::Simulated, policy, 1024, 64 << 20)
}

fn make(world: &TestVolume) -> Ino {
    let name = Name::new("file").unwrap();
    world.vfs().make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap().ino
}

fn open(world: &TestVolume, ino: Ino) -> HandleId {
    world.vfs().open_file(ino, WRITE).unwrap()
}

fn contents(world: &TestVolume, ino: Ino) -> Vec<u8> {
    let id = open(world, ino);
    let mut data = vec![9; 70_000];
    let count = world.vfs().read(id, 0, &mut data).unwrap();
    world.vfs().release(id).unwrap();
    data.truncate(count);
    data
}

#[test]
fn each_open_handle_reports_failure_once() {
    let world = world("level=QUORUM");
    let vfs = world.vfs();
    let ino = make(&world);
    let first = open(&world, ino);
    let second = open(&world, ino);
    vfs.write(first, 0, b"small").unwrap();
    world.disk().unwrap().fill(true);
    assert!(vfs.fsync(first).is_err());
    world.disk().unwrap().fill(false);

    // A handle opened after the failure was reported does not see it.
    let third = open(&world, ino);
    vfs.fsync(third).unwrap();
    let reported = vfs.fsync(second).unwrap_err();
    assert!(reported.to_string().contains("an earlier write failed"), "{reported}");

    for handle in [first, second, third] {
        vfs.fsync(handle).unwrap();
    }
    assert_eq!(contents(&world, ino), b"small");
}

#[test]
fn unreported_failure_goes_to_next_open() {
    let world = world("level=QUORUM,wait_on=fsync");
    let vfs = world.vfs();
    let ino = make(&world);
    let first = open(&world, ino);
    vfs.write(first, 0, b"small").unwrap();
    world.disk().unwrap().fill(true);

    // The flush does not wait for the commit.
    vfs.flush(first).unwrap();
    vfs.release(first).unwrap();
    let state = b"user.cairn.state";
    let pause = Shutdown::default();
    while vfs.get_xattr(ino, state).unwrap() != b"error" {
        assert!(!pause.wait(Duration::from_millis(1)));
    }

    let second = open(&world, ino);
    let third = open(&world, ino);
    world.disk().unwrap().fill(false);
    assert!(vfs.fsync(second).is_err());
    assert!(vfs.write(third, 0, b"S").is_err());

    vfs.write(third, 0, b"S").unwrap();
    vfs.fsync(second).unwrap();
    let fourth = open(&world, ino);
    vfs.fsync(fourth).unwrap();
    assert_eq!(contents(&world, ino), b"Small");
}

#[test]
fn failed_sync_is_sticky_for_all_handles() {
    for (level, then) in [
        ("LOCAL_DURABILITY", "LOCAL_DURABILITY"),
        ("QUORUM", "QUORUM"),
        // A failed sync must not be masked by syncing through another path.
        ("QUORUM", "LOCAL_DURABILITY"),
        ("LOCAL_DURABILITY", "QUORUM"),
    ] {
        let mut world = world(&format!("level={level}"));
        let vfs = world.vfs().clone();
        let ino = make(&world);
        let first = open(&world, ino);
        let second = open(&world, ino);
        vfs.write(first, 0, &[1; 5000]).unwrap();
        vfs.fsync(first).unwrap();

        vfs.write(first, 0, &vec![2; 60_000]).unwrap();
        world.disk().unwrap().fail_syncs(true);
        assert!(vfs.fsync(first).is_err());

        world.disk().unwrap().fail_syncs(false);
        vfs.set_policy(format!("level={then}").parse().unwrap());
        for handle in [first, second, first, second, open(&world, ino)] {
            assert!(vfs.fsync(handle).is_err(), "{level}, then {then}");
        }

        drop(vfs);
        world.cut_power(&mut fastrand::Rng::with_seed(7));
        let found = contents(&world, ino);
        assert!(found.len() == 5000 || found.len() == 60_000, "{}", found.len());

        let third = open(&world, ino);
        world.vfs().write(third, 0, &vec![3; 60_000]).unwrap();
        world.vfs().fsync(third).unwrap();
        assert_eq!(contents(&world, ino), vec![3; 60_000]);
    }
}

#[test]
fn mmap_writeback_is_kept_and_defers_error() {
    let world = world("level=QUORUM");
    let vfs = world.vfs();
    let ino = make(&world);
    let appends = OpenOptions { append: true, ..WRITE };
    let first = open(&world, ino);
    let mapped = vfs.open_file(ino, appends).unwrap();

    vfs.write(first, 0, b"small").unwrap();
    world.disk().unwrap().fill(true);
    assert!(vfs.fsync(first).is_err());

    world.disk().unwrap().fill(false);
    vfs.write_mapped(mapped, 0, b"S").unwrap();
    assert!(vfs.fsync(mapped).is_err());
    vfs.fsync(mapped).unwrap();
    assert_eq!(contents(&world, ino), b"Small");
}

#[test]
fn failed_commit_is_retried() {
    let world = world("level=QUORUM,wait_on=fsync");
    let vfs = world.vfs();
    let ino = make(&world);
    let id = open(&world, ino);
    vfs.write(id, 0, b"small").unwrap();
    world.disk().unwrap().fill(true);
    vfs.flush(id).unwrap();
    vfs.release(id).unwrap();

    let state = b"user.cairn.state";
    let pause = Shutdown::default();
    while vfs.get_xattr(ino, state).unwrap() != b"error" {
        assert!(!pause.wait(Duration::from_millis(1)));
    }
    world.disk().unwrap().fill(false);

    // The retry needs no open, sync or close.
    while world.namespace().inode(ino).unwrap().content.is_none() {
        assert!(!pause.wait(Duration::from_millis(1)));
    }
}

#[test]
fn shutdown_keeps_uncommitted_data_for_next_mount() {
    let mut world = world("level=QUORUM,wait_on=fsync");
    let ino = make(&world);
    let id = open(&world, ino);
    let bytes = vec![7; 50_000];
    world.vfs().write(id, 0, &bytes).unwrap();
    world.disk().unwrap().fill(true);
    assert!(world.vfs().close().is_err());

    world.disk().unwrap().fill(false);
    world.kill();
    assert_eq!(contents(&world, ino), bytes);
    world.reopen();
    assert_eq!(contents(&world, ino), bytes);
}

#[test]
fn failed_change_keeps_reported_size() {
    let world = world("level=QUORUM,wait_on=fsync");
    let vfs = world.vfs();
    let ino = make(&world);
    let id = open(&world, ino);
    vfs.write(id, 0, &vec![7; 5_001]).unwrap();
    vfs.fsync(id).unwrap();
    vfs.write(id, 0, b"changed").unwrap();

    // Zeroing from the middle of a page has to write the page's base data.
    world.disk().unwrap().fill(true);
    let zero = rustix::fs::FallocateFlags::ZERO_RANGE.bits().cast_signed();
    let failed = vfs.fallocate(id, 4_500..30_001, zero);
    let size = vfs.attributes(ino).unwrap().size;
    world.disk().unwrap().fill(false);
    vfs.fsync(id).unwrap_or(());
    vfs.fsync(id).unwrap();
    eprintln!("{failed:?}, {size}");
    assert_eq!(size, if failed.is_ok() { 30_001 } else { 5_001 });
    assert_eq!(vfs.attributes(ino).unwrap().size, size);
    assert_eq!(contents(&world, ino).len() as u64, size);
}

/// Replaces an inode's raw record, and returns the old one.
fn replace_row(world: &TestVolume, ino: Ino, row: &[u8]) -> Vec<u8> {
    let key = keys::number(keys::INODE, ino.0);
    let engine = world.namespace().engine();
    transact(engine.as_ref(), |tx| {
        let old = tx.get(&key)?.unwrap();
        tx.put(&key, row);
        Ok(old)
    })
    .unwrap()
}

#[test]
fn one_damaged_row_fails_no_other_file() {
    let world = world("level=QUORUM,wait_on=fsync");
    let vfs = world.vfs();
    let mut files = Vec::new();
    for n in 0..20 {
        let name = Name::new(format!("file{n}")).unwrap();
        let ino = vfs.make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap().ino;
        let id = open(&world, ino);
        vfs.write(id, 0, format!("bytes of {n}").as_bytes()).unwrap();
        files.push(ino);
    }

    let row = replace_row(&world, files[3], b"\x02");
    assert!(vfs.commit_all().is_err());
    for ino in files.iter().filter(|ino| **ino != files[3]) {
        assert!(world.namespace().inode(*ino).unwrap().content.is_some(), "{ino}");
    }

    replace_row(&world, files[3], &row);
    vfs.commit_all().unwrap();
    assert!(world.namespace().inode(files[3]).unwrap().content.is_some());
}

#[test]
fn synced_data_survives_remounts_with_corrupt_inode() {
    let mut world = world("level=LOCAL_DURABILITY,wait_on=fsync");
    let ino = make(&world);
    let id = open(&world, ino);
    let bytes = vec![7; 50_000];
    world.vfs().write(id, 0, &bytes).unwrap();
    world.vfs().fsync(id).unwrap();

    let row = replace_row(&world, ino, b"\x02");
    world.kill();
    world.kill();
    replace_row(&world, ino, &row);
    world.kill();
    assert_eq!(contents(&world, ino), bytes);
}
