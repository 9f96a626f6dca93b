//! Tests how deferred write failures are reported, and the state that they leave.

use std::time::Duration;

use cairnfs_base::runtime::Shutdown;
use cairnfs_base::types::Ino;
use cairnfs_metadata::{Checks, keys, transact};

use super::support::volume::{Storage, TestVolume};
use crate::{HandleId, OpenOptions};

const WRITE: OpenOptions =
    OpenOptions { write: true, truncate: false, append: false, no_access_time: false };

/// Bytes that cannot be decoded as an inode record.
const DAMAGED_RECORD: &[u8] = b"\x02";

/// Returns a volume in which files above 1 KiB get their own staging file.
fn new_volume(policy: &str) -> TestVolume {
    TestVolume::new(Storage::Simulated, policy, 1024, 64 << 20)
}

fn open(volume: &TestVolume, ino: Ino) -> HandleId {
    volume.vfs().open_file(ino, WRITE).unwrap()
}

fn contents(volume: &TestVolume, ino: Ino) -> Vec<u8> {
    let handle = open(volume, ino);
    let mut data = vec![9; 70_000];
    let count = volume.vfs().read(handle, 0, &mut data).unwrap();
    volume.vfs().release(handle).unwrap();
    data.truncate(count);
    data
}

/// Waits until a background commit of the file has failed.
fn wait_for_commit_failure(volume: &TestVolume, ino: Ino) {
    let pause = Shutdown::default();
    while volume.vfs().get_xattr(ino, b"user.cairn.state").unwrap() != b"error" {
        assert!(!pause.wait(Duration::from_millis(1)));
    }
}

#[test]
fn each_open_handle_reports_failure_once() {
    let volume = new_volume("level=QUORUM");
    let vfs = volume.vfs();
    let ino = volume.create_file("file");
    let first = open(&volume, ino);
    let second = open(&volume, ino);
    vfs.write(first, 0, b"small").unwrap();

    volume.disk().unwrap().fill(true);
    assert!(vfs.fsync(first).is_err());
    volume.disk().unwrap().fill(false);

    // A handle opened after the failure was reported does not see it.
    let third = open(&volume, ino);
    vfs.fsync(third).unwrap();
    let reported = vfs.fsync(second).unwrap_err();
    assert!(reported.to_string().contains("an earlier write failed"), "{reported}");

    for handle in [first, second, third] {
        vfs.fsync(handle).unwrap();
    }
    assert_eq!(contents(&volume, ino), b"small");
}

#[test]
fn unreported_failure_goes_to_next_open() {
    let volume = new_volume("level=QUORUM,wait_on=fsync");
    let vfs = volume.vfs();
    let ino = volume.create_file("file");
    let first = open(&volume, ino);
    vfs.write(first, 0, b"small").unwrap();
    volume.disk().unwrap().fill(true);

    // The flush does not wait for the commit.
    vfs.flush(first).unwrap();
    vfs.release(first).unwrap();
    wait_for_commit_failure(&volume, ino);

    let second = open(&volume, ino);
    let third = open(&volume, ino);
    volume.disk().unwrap().fill(false);
    assert!(vfs.fsync(second).is_err());
    assert!(vfs.write(third, 0, b"S").is_err());

    vfs.write(third, 0, b"S").unwrap();
    vfs.fsync(second).unwrap();
    let fourth = open(&volume, ino);
    vfs.fsync(fourth).unwrap();
    assert_eq!(contents(&volume, ino), b"Small");
}

#[test]
fn failed_sync_is_sticky_for_all_handles() {
    for (level, later_level) in [
        ("LOCAL_DURABILITY", "LOCAL_DURABILITY"),
        ("QUORUM", "QUORUM"),
        // A failed sync must not be masked by syncing through another path.
        ("QUORUM", "LOCAL_DURABILITY"),
        ("LOCAL_DURABILITY", "QUORUM"),
    ] {
        let mut volume = new_volume(&format!("level={level}"));
        let vfs = volume.vfs().clone();
        let ino = volume.create_file("file");
        let first = open(&volume, ino);
        let second = open(&volume, ino);
        vfs.write(first, 0, &[1; 5000]).unwrap();
        vfs.fsync(first).unwrap();

        vfs.write(first, 0, &vec![2; 60_000]).unwrap();
        volume.disk().unwrap().fail_syncs(true);
        assert!(vfs.fsync(first).is_err());

        volume.disk().unwrap().fail_syncs(false);
        vfs.set_policy(format!("level={later_level}").parse().unwrap());
        for handle in [first, second, first, second, open(&volume, ino)] {
            assert!(vfs.fsync(handle).is_err(), "{level}, then {later_level}");
        }

        drop(vfs);
        volume.cut_power(&mut fastrand::Rng::with_seed(7));
        let found = contents(&volume, ino);
        assert!(found.len() == 5000 || found.len() == 60_000, "{}", found.len());

        let third = open(&volume, ino);
        volume.vfs().write(third, 0, &vec![3; 60_000]).unwrap();
        volume.vfs().fsync(third).unwrap();
        assert_eq!(contents(&volume, ino), vec![3; 60_000]);
    }
}

#[test]
fn mmap_writeback_is_kept_and_defers_error() {
    let volume = new_volume("level=QUORUM");
    let vfs = volume.vfs();
    let ino = volume.create_file("file");
    let appends = OpenOptions { append: true, ..WRITE };
    let first = open(&volume, ino);
    let mapped = vfs.open_file(ino, appends).unwrap();

    vfs.write(first, 0, b"small").unwrap();
    volume.disk().unwrap().fill(true);
    assert!(vfs.fsync(first).is_err());

    volume.disk().unwrap().fill(false);
    vfs.finish(|| vfs.writer.write_mapped_step(mapped, 0, b"S", Checks::All)).unwrap();
    assert!(vfs.fsync(mapped).is_err());
    vfs.fsync(mapped).unwrap();
    assert_eq!(contents(&volume, ino), b"Small");
}

#[test]
fn failed_commit_is_retried() {
    let volume = new_volume("level=QUORUM,wait_on=fsync");
    let vfs = volume.vfs();
    let ino = volume.create_file("file");
    let handle = open(&volume, ino);
    vfs.write(handle, 0, b"small").unwrap();
    volume.disk().unwrap().fill(true);
    vfs.flush(handle).unwrap();
    vfs.release(handle).unwrap();

    wait_for_commit_failure(&volume, ino);
    volume.disk().unwrap().fill(false);

    // The retry needs no open, sync or close.
    let pause = Shutdown::default();
    while volume.namespace().inode(ino).unwrap().content.is_none() {
        assert!(!pause.wait(Duration::from_millis(1)));
    }
}

#[test]
fn shutdown_keeps_uncommitted_data_for_next_mount() {
    let mut volume = new_volume("level=QUORUM,wait_on=fsync");
    let ino = volume.create_file("file");
    let handle = open(&volume, ino);
    let bytes = vec![7; 50_000];
    volume.vfs().write(handle, 0, &bytes).unwrap();

    volume.disk().unwrap().fill(true);
    assert!(volume.vfs().close().is_err());

    volume.disk().unwrap().fill(false);
    volume.kill();
    assert_eq!(contents(&volume, ino), bytes);

    volume.reopen();
    assert_eq!(contents(&volume, ino), bytes);
}

#[test]
fn failed_change_keeps_reported_size() {
    let volume = new_volume("level=QUORUM,wait_on=fsync");
    let vfs = volume.vfs();
    let ino = volume.create_file("file");
    let handle = open(&volume, ino);
    vfs.write(handle, 0, &vec![7; 5_001]).unwrap();
    vfs.fsync(handle).unwrap();
    vfs.write(handle, 0, b"changed").unwrap();

    // Zeroing from the middle of a page has to write the page's base data.
    volume.disk().unwrap().fill(true);
    let zero_range = rustix::fs::FallocateFlags::ZERO_RANGE.bits().cast_signed();
    let zeroed = vfs.fallocate(handle, 4_500..30_001, zero_range);
    let size = vfs.attributes(ino).unwrap().size;
    volume.disk().unwrap().fill(false);
    vfs.fsync(handle).unwrap_or(());
    vfs.fsync(handle).unwrap();

    eprintln!("{zeroed:?}, {size}");
    assert_eq!(size, if zeroed.is_ok() { 30_001 } else { 5_001 });
    assert_eq!(vfs.attributes(ino).unwrap().size, size);
    assert_eq!(contents(&volume, ino).len() as u64, size);
}

/// Replaces an inode's raw record, and returns the old one.
fn replace_record(volume: &TestVolume, ino: Ino, record: &[u8]) -> Vec<u8> {
    let key = keys::number(keys::INODE, ino.0);
    let engine = volume.namespace().engine();
    transact(engine.as_ref(), |tx| {
        let old = tx.get(&key)?.unwrap();
        tx.put(&key, record);
        Ok(old)
    })
    .unwrap()
}

#[test]
fn one_damaged_row_fails_no_other_file() {
    let volume = new_volume("level=QUORUM,wait_on=fsync");
    let vfs = volume.vfs();
    let mut files = Vec::new();
    for n in 0..20 {
        let ino = volume.create_file(&format!("file{n}"));
        let handle = open(&volume, ino);
        vfs.write(handle, 0, format!("bytes of {n}").as_bytes()).unwrap();
        files.push(ino);
    }

    let record = replace_record(&volume, files[3], DAMAGED_RECORD);
    assert!(vfs.commit_all().is_err());
    for ino in files.iter().filter(|ino| **ino != files[3]) {
        assert!(volume.namespace().inode(*ino).unwrap().content.is_some(), "{ino}");
    }

    replace_record(&volume, files[3], &record);
    vfs.commit_all().unwrap();
    assert!(volume.namespace().inode(files[3]).unwrap().content.is_some());
}

#[test]
fn synced_data_survives_remounts_with_corrupt_inode() {
    let mut volume = new_volume("level=LOCAL_DURABILITY,wait_on=fsync");
    let ino = volume.create_file("file");
    let handle = open(&volume, ino);
    let bytes = vec![7; 50_000];
    volume.vfs().write(handle, 0, &bytes).unwrap();
    volume.vfs().fsync(handle).unwrap();

    let record = replace_record(&volume, ino, DAMAGED_RECORD);
    volume.kill();
    volume.kill();
    replace_record(&volume, ino, &record);
    volume.kill();
    assert_eq!(contents(&volume, ino), bytes);
}
