//! Tests the last-read times that access-based tiers use.

use std::time::Duration;

use cairnfs_base::types::Ino;

use super::support::volume::{Storage, TestVolume};
use crate::OpenOptions;

const BY_ACCESS: &str = "min=1,target=1,max=2,level=LOCAL_DURABILITY,\
    tiers=near:1:until=30d:by=access/far:1:after=30d:by=access";

fn volume_with_file(policy: &str) -> (TestVolume, Ino) {
    let volume = TestVolume::new(Storage::Embedded, policy, 1 << 20, 8 << 20);
    let vfs = volume.vfs();
    let ino = volume.create_file("file");
    let write = OpenOptions { write: true, ..OpenOptions::default() };
    let handle = vfs.open_file(ino, write).unwrap();
    vfs.write(handle, 0, b"some bytes").unwrap();
    vfs.release(handle).unwrap();
    vfs.info(ino).unwrap();
    (volume, ino)
}

fn last_read_time(volume: &TestVolume, ino: Ino) -> i64 {
    let root = volume.namespace().inode(ino).unwrap().content.unwrap();
    volume.namespace().content(&root).unwrap().unwrap().accessed_s
}

fn read(volume: &TestVolume, ino: Ino) {
    let handle = volume.vfs().open_file(ino, OpenOptions::default()).unwrap();
    volume.vfs().read(handle, 0, &mut [0; 16]).unwrap();
    volume.vfs().release(handle).unwrap();
}

fn advance_clock(volume: &TestVolume, minutes: u64) {
    volume.clock.advance(Duration::from_mins(minutes));
}

#[test]
fn read_updates_last_read_time() {
    let (mut volume, ino) = volume_with_file(BY_ACCESS);
    let written = last_read_time(&volume, ino);

    advance_clock(&volume, 180);
    read(&volume, ino);
    volume.vfs().base.read_times.last_reads.write_all().unwrap();
    let first = last_read_time(&volume, ino);
    assert!((180 * 60..180 * 60 + 60).contains(&(first - written)), "{first} after {written}");

    // The time is updated at most once an hour, across all readers.
    advance_clock(&volume, 50);
    read(&volume, ino);
    volume.vfs().base.read_times.last_reads.write_all().unwrap();
    assert_eq!(last_read_time(&volume, ino), first);

    // A handle that stays open reports again, and shutdown writes the pending time.
    let handle = volume.vfs().open_file(ino, OpenOptions::default()).unwrap();
    advance_clock(&volume, 600);
    volume.vfs().read(handle, 0, &mut [0; 4]).unwrap();
    volume.vfs().release(handle).unwrap();
    volume.reopen();
    assert!(last_read_time(&volume, ino) >= first + 600 * 60);
}

#[test]
fn last_read_is_skipped_without_access_tiers() {
    let (mut volume, ino) = volume_with_file("min=1,target=1,level=LOCAL_DURABILITY");
    let written = last_read_time(&volume, ino);

    advance_clock(&volume, 180);
    read(&volume, ino);
    volume.reopen();

    assert_eq!(last_read_time(&volume, ino), written);
}

#[test]
fn pending_reads_use_bounded_memory() {
    let pending = crate::cache::pending_reads::PendingReads::default();
    for n in 0..20_000u32 {
        pending.put(cairnfs_base::types::cid::of_raw(&n.to_le_bytes()), 1000);
    }
    assert_eq!(pending.next_batch().len(), 512);

    let time = |seconds| cairnfs_base::types::Timestamp { seconds, nanoseconds: 0 };
    assert!(pending.is_due(time(1001)), "the pending set is full");

    let mut batches = 0;
    while !pending.next_batch().is_empty() {
        pending.remove_written(&pending.next_batch());
        batches += 1;
    }
    assert_eq!(batches, 32);
    assert!(!pending.is_due(time(10_000)));
}
