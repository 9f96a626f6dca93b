//! Tests that small synced appends are stored in the write-ahead log. See
//! `src/docs/design/writes.md`.

use cairnfs_base::types::Ino;

use super::recovery::contents;
use super::support::volume::{Storage, TestVolume};
use crate::{HandleId, OpenOptions, SetAttr};

/// A file too large for a staged record, with its expected content.
struct Log {
    volume: TestVolume,
    ino: Ino,
    handle: HandleId,
    bytes: Vec<u8>,
}

impl Log {
    fn new() -> Self {
        let volume = TestVolume::new(Storage::Simulated, "level=LOCAL_DURABILITY", 0, 1 << 20);
        let vfs = volume.vfs();
        let ino = volume.create_file("log");
        let handle =
            vfs.open_file(ino, OpenOptions { write: true, ..OpenOptions::default() }).unwrap();

        let mut log = Self { volume, ino, handle, bytes: Vec::new() };
        log.write(0, &vec![1; 20_000]);
        log.sync();
        log
    }

    fn write(&mut self, offset: usize, data: &[u8]) {
        self.volume.vfs().write(self.handle, offset as u64, data).unwrap();
        self.bytes.resize(self.bytes.len().max(offset + data.len()), 0);
        self.bytes[offset..][..data.len()].copy_from_slice(data);
    }

    /// Syncs the file, and returns the number of disk flushes that took.
    fn sync(&self) -> u64 {
        let disk = self.volume.disk().unwrap();
        let before = disk.syncs();
        self.volume.vfs().fsync(self.handle).unwrap();
        disk.syncs() - before
    }

    /// Makes a random change, usually an append.
    fn change(&mut self, random: &mut fastrand::Rng) {
        let end = self.bytes.len();
        let data = vec![random.u8(1..); random.usize(1..3000)];
        let near_end = end - random.usize(1..2000).min(end - 1);
        let vfs = self.volume.vfs();
        match random.u8(..30) {
            0 => self.write(near_end, &data),
            1 => self.write(end + 5, &data),
            2 => {
                let size = Some(near_end as u64);
                vfs.set_attributes(self.ino, &SetAttr { size, ..SetAttr::default() }).unwrap();
                self.bytes.truncate(near_end);
                // Write at the previous end, so that the write looks like an append.
                self.write(end, &data);
            }
            3 => {
                let range = near_end as u64..end as u64;
                vfs.fallocate(self.handle, range, libc::FALLOC_FL_ZERO_RANGE).unwrap();
                self.bytes[near_end..].fill(0);
            }
            4 => {
                vfs.link_of(self.ino).unwrap();
            }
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

    let (_, record) = log.volume.namespace().staged().unwrap().remove(0);
    assert_eq!(record.pages.len(), 20 + 3, "20 appends, the header, checksums, their generation");
    let first_append = [&33_000u64.to_le_bytes()[..], &[131; 100]].concat();
    assert_eq!(record.pages[0], (1 << 63, first_append), "the layout matches `formats.md`");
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
            let disk = log.volume.disk().unwrap();
            disk.cut_at(disk.syncs() + random.u64(..6));
            drop(log.volume.vfs().commit_all());
        }

        for _ in 0..2 {
            log.volume.cut_power(&mut random);
            let found = contents(log.volume.vfs(), log.ino);
            assert!(found == synced || found == log.bytes, "seed {seed}");
        }
    }
}
