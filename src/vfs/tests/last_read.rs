//! Tests the last-read times that access-based tiers use.

use std::time::Duration;

use super::support::volume::{Storage, TestVolume};
use crate::types::{FileKind, Ino, Name};
use crate::vfs::OpenOptions;

const BY_ACCESS: &str = "min=1,target=1,max=2,level=LOCAL_DURABILITY,\
    tiers=near:1:until=30d:by=access/far:1:after=30d:by=access";

fn world(policy: &str) -> (TestVolume, Ino) {
    let world = TestVolume::new(Storage::Embedded, policy, 1 << 20, 8 << 20);
    let vfs = world.vfs();
    let name = Name::new("file").unwrap();
    let created = vfs.make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap();
    let write = OpenOptions { write: true, ..OpenOptions::default() };
    let id = vfs.open_file(created.ino, write).unwrap();
    vfs.write(id, 0, b"some bytes").unwrap();
    vfs.release(id).unwrap();
    vfs.info(created.ino).unwrap();
    (world, created.ino)
}

fn recorded(world: &TestVolume, ino: Ino) -> i64 {
    let root = world.namespace().inode(ino).unwrap().content.unwrap();
    world.namespace().content(&root).unwrap().unwrap().accessed_s
}

fn read(world: &TestVolume, ino: Ino) {
    let id = world.vfs().open_file(ino, OpenOptions::default()).unwrap();
    world.vfs().read(id, 0, &mut [0; 16]).unwrap();
    world.vfs().release(id).unwrap();
}

fn pass(world: &TestVolume, minutes: u64) {
    world.clock.advance(Duration::from_mins(minutes));
}

#[test]
fn read_updates_last_read_time() {
    let (mut world, ino) = world(BY_ACCESS);
    let written = recorded(&world, ino);
    pass(&world, 180);
    read(&world, ino);
    world.vfs().base.read_times.write_reads().unwrap();
    let first = recorded(&world, ino);
    assert!((180 * 60..180 * 60 + 60).contains(&(first - written)), "{first} after {written}");

    // The time is updated at most once an hour, across all readers.
    pass(&world, 50);
    read(&world, ino);
    world.vfs().base.read_times.write_reads().unwrap();
    assert_eq!(recorded(&world, ino), first);

    // A handle that stays open reports again, and shutdown writes the pending time.
    let id = world.vfs().open_file(ino, OpenOptions::default()).unwrap();
    pass(&world, 600);
    world.vfs().read(id, 0, &mut [0; 4]).unwrap();
    world.vfs().release(id).unwrap();
    world.reopen();
    assert!(recorded(&world, ino) >= first + 600 * 60);
}

#[test]
fn last_read_is_skipped_without_access_tiers() {
    let (mut world, ino) = world("min=1,target=1,level=LOCAL_DURABILITY");
    let written = recorded(&world, ino);
    pass(&world, 180);
    read(&world, ino);
    world.reopen();
    assert_eq!(recorded(&world, ino), written);
}

#[test]
fn pending_reads_use_bounded_memory() {
    let waiting = crate::vfs::cache::pending_reads::PendingReads::default();
    for n in 0..20_000u32 {
        waiting.put(crate::types::cid::of_raw(&n.to_le_bytes()), 1000);
    }
    assert_eq!(waiting.next_batch().len(), 512);

    let now = |seconds| crate::types::Timestamp { seconds, nanoseconds: 0 };
    assert!(waiting.is_due(now(1001)), "the pending set is full");

    let mut pages = 0;
    while !waiting.next_batch().is_empty() {
        waiting.remove_written(&waiting.next_batch());
        pages += 1;
    }
    assert_eq!(pages, 32);
    assert!(!waiting.is_due(now(10_000)));
}
