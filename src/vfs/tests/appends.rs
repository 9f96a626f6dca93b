//! Tests that small synced appends are stored in the write-ahead log. See
//! `src/docs/design/writes.md`.

use super::recovery::contents;
use super::support::volume::{Storage, TestVolume};
use crate::types::{FileKind, Ino, Name};
use crate::vfs::{HandleId, OpenOptions, SetAttr};

/// A file too large for a staged record, with its expected content.
struct Log {
    world: TestVolume,
    ino: Ino,
    id: HandleId,
    bytes: Vec<u8>,
}

impl Log {
    fn new() -> Self {
        let world = TestVolume::new(Storage::Simulated, "level=LOCAL_DURABILITY", 0, 1 << 20);
        let vfs = world.vfs();
        let name = Name::new("log").unwrap();
        let ino = vfs.make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap().ino;
        let id = vfs.open_file(ino, OpenOptions { write: true, ..OpenOptions::default() }).unwrap();
        let mut log = Self { world, ino, id, bytes: Vec::new() };
        log.write(0, &vec![1; 20_000]);
        log.sync();
        log
    }

    fn write(&mut self, at: usize, data: &[u8]) {
        self.world.vfs().write(self.id, at as u64, data).unwrap();
        self.bytes.resize(self.bytes.len().max(at + data.len()), 0);
        self.bytes[at..][..data.len()].copy_from_slice(data);
    }

    /// Syncs the file, and returns the number of disk flushes that took.
    fn sync(&self) -> u64 {
        let disk = self.world.disk().unwrap();
        let before = disk.syncs();
        self.world.vfs().fsync(self.id).unwrap();
        disk.syncs() - before
    }

    /// Makes a random change, usually an append.
    fn change(&mut self, random: &mut fastrand::Rng) {
        let end = self.bytes.len();
        let data = vec![random.u8(1..); random.usize(1..3000)];
        let near = end - random.usize(1..2000).min(end - 1);
        let vfs = self.world.vfs();
        match random.u8(..30) {
            0 => self.write(near, &data),
            1 => self.write(end + 5, &data),
            2 => {
                let size = Some(near as u64);
                vfs.set_attributes(self.ino, &SetAttr { size, ..SetAttr::default() }).unwrap();
                self.bytes.truncate(near);
                // Write at the previous end, so that the write looks like an append.
                self.write(end, &data);
            }
            3 => {
                let range = near as u64..end as u64;
                vfs.fallocate(self.id, range, libc::FALLOC_FL_ZERO_RANGE).unwrap();
                self.bytes[near..].fill(0);
            }
            4 => drop(vfs.link_of(self.ino).unwrap()),
            _ => self.write(end, &data),
        }
    }
}

#[test]
fn small_append_needs_one_flush_and_log_is_bounded() {
    let mut log = Log::new();
    for number in 1..=150 {
        log.write(log.bytes.len(), &[number; 100]);
        assert_eq!(log.sync(), if number % 65 == 0 { 2 } else { 1 }, "append {number}");
    }
    let (_, record) = log.world.namespace().staged().unwrap().remove(0);
    assert_eq!(record.pages.len(), 20 + 3, "20 appends, the header, checksums, their generation");
    let first = [&33_000u64.to_le_bytes()[..], &[131; 100]].concat();
    assert_eq!(record.pages[0], (1 << 63, first), "the layout matches `formats.md`");
}

#[test]
fn synced_appends_survive_power_cut() {
    for seed in 0..60 {
        let mut log = Log::new();
        let mut random = fastrand::Rng::with_seed(seed);
        for _ in 0..random.u8(1..20) {
            (0..random.u8(1..4)).for_each(|_| log.change(&mut random));
            log.sync();
        }

        let synced = log.bytes.clone();
        log.write(synced.len(), b"not acknowledged");
        if random.bool() {
            let disk = log.world.disk().unwrap();
            disk.cut_at(disk.syncs() + random.u64(..6));
            drop(log.world.vfs().commit_all());
        }

        for _ in 0..2 {
            log.world.cut_power(&mut random);
            let found = contents(log.world.vfs(), log.ino);
            assert!(found == synced || found == log.bytes, "seed {seed}");
        }
    }
}
