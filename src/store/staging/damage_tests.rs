//! Tests that damage to a staging file is never taken for data, and that a write is never taken for
//! damage.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use cairnfs_base::types::Ino;
use tempfile::TempDir;

use super::backing_file::StagedSizes;
use super::base::NoBase;
use super::overlay::Body;
use crate::disk::{Disk, OpenMode};
use crate::file_pool::system_disk;
use crate::sim::SimDisk;
use crate::{BaseReader, StagedPages, Staging, StagingOptions, StoreError};

const OPTIONS: StagingOptions = StagingOptions { memory_limit: 0, leaf_size: 65_536 };
const LEN: usize = 200_000;

struct Sevens;

impl BaseReader for Sevens {
    fn read_at(&self, _: u64, buf: &mut [u8]) -> Result<(), StoreError> {
        buf.fill(7);
        Ok(())
    }
}

/// A staging with its record.
struct Synced {
    dir: TempDir,
    disk: Arc<dyn Disk>,
    staging: Staging,
    sizes: (u64, u64, u64),
    pages: BTreeMap<u64, Vec<u8>>,
}

impl Synced {
    fn over(base_size: u64) -> Self {
        Self::on(system_disk(), base_size)
    }

    fn on(disk: Arc<dyn Disk>, base_size: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let staging_dir = dir.path().join("staging");
        std::fs::create_dir(&staging_dir).unwrap();
        let staging = Staging::on(disk.clone(), &staging_dir, Ino(2), base_size, OPTIONS);
        Self { dir, disk, staging, sizes: (0, 0, 0), pages: BTreeMap::new() }
    }

    fn of_ones() -> Self {
        Self::of_ones_on(system_disk())
    }

    fn of_ones_on(disk: Arc<dyn Disk>) -> Self {
        let mut file = Self::on(disk, 0);
        file.staging.write_at(0, &vec![1; LEN], &NoBase).unwrap();
        file.sync();
        file
    }

    fn sync(&mut self) {
        if !self.staging.fits_record() {
            self.staging.sync().unwrap();
        }
        self.sizes = (self.staging.len(), self.staging.base_size(), self.staging.original_size());
        let recorded = self.staging.record(|update| {
            match update {
                StagedPages::All(pages) => self.pages = pages.into_iter().collect(),
                StagedPages::Changed(pages) => self.pages.extend(pages),
            }
            self.pages.retain(|_, page| !page.is_empty());
            Ok::<(), ()>(())
        });
        recorded.unwrap();
    }

    fn crash(&mut self) {
        let pages: Vec<_> = self.pages.clone().into_iter().collect();
        let dir = self.dir.path().join("staging");
        let (size, base_size, original_size) = self.sizes;
        let sizes = StagedSizes { size, base_size, original_size };
        self.staging =
            Staging::adopt_on(self.disk.clone(), &dir, Ino(2), sizes, &pages, OPTIONS).unwrap();
    }

    fn path(&self) -> &Path {
        let Body::File { path, .. } = &self.staging.body else { panic!("there is no file") };
        path
    }

    fn on_disk(&self) -> File {
        File::options().write(true).open(self.path()).unwrap()
    }

    fn damage(&self, offset: u64) {
        let file = self.disk.open(self.path(), OpenMode::ReadWrite).unwrap();
        file.write_at(offset, b"damage").unwrap();
    }

    fn read(&self, offset: u64, len: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; len];
        let count = self.staging.read_at(offset, &mut bytes, &Sevens).ok()?;
        Some(bytes[..count].to_vec())
    }
}

#[test]
fn no_reader_gets_a_damaged_page() {
    let mut file = Synced::of_ones();
    let frozen = file.staging.freeze();
    file.damage(70_000);

    assert_eq!(file.read(69_700, 10), None);
    assert_eq!(file.read(65_536, 4096), Some(vec![1; 4096]));
    file.staging.read_leaf(1, &mut Vec::new()).unwrap_err();
    file.staging.leaf_reader(1).unwrap().read().unwrap_err();
    frozen.read_leaf(1, &NoBase).unwrap_err();
    assert_eq!(file.staging.find_damage(), [17]);
}

#[test]
fn only_a_whole_overwrite_ends_the_damage() {
    let mut file = Synced::of_ones();
    file.damage(70_000);
    file.staging.write_at(69_700, &[2; 10], &NoBase).unwrap_err();
    file.staging.zero_range(69_700..69_710, true, &NoBase).unwrap_err();
    file.staging.set_len(71_000, &NoBase).unwrap_err();
    assert_eq!(file.read(70_000, 1), None);

    file.staging.write_at(69_632, &[2; 4096], &NoBase).unwrap();
    assert_eq!(file.read(70_000, 1), Some(vec![2]));
    assert_eq!(file.staging.damage(), None);
}

#[test]
fn dropped_data_is_no_hole() {
    let file = Synced::of_ones();
    file.on_disk().set_len(0).unwrap();
    file.on_disk().set_len(LEN as u64).unwrap();

    assert_eq!(file.staging.leaves_to_commit(false).unwrap().zeros, []);
    assert_eq!(file.staging.seek(0, true, &NoBase).unwrap(), Some(LEN as u64));
    assert_eq!(file.read(0, 1), None);
}

#[test]
fn repair_takes_only_the_right_bytes() {
    let mut file = Synced::of_ones();
    file.on_disk().set_len(196_608).unwrap();
    assert_eq!(file.staging.find_damage(), [48]);

    assert!(!file.staging.repair_page(48, &[2; LEN - 196_608]).unwrap());
    assert!(file.staging.repair_page(48, &[1; LEN - 196_608]).unwrap());
    assert_eq!(file.read(0, LEN), Some(vec![1; LEN]));
}

#[test]
fn damage_stays_unreadable_across_crashes() {
    let mut file = Synced::of_ones();
    for _ in 0..3 {
        file.staging.write_at(0, &[1; 10], &NoBase).unwrap();
        file.sync();
    }
    file.staging.close_tag();
    file.damage(70_000);

    for _ in 0..3 {
        file.crash();
        assert_eq!(file.staging.damage(), Some(65_536..131_072));
        assert_eq!(file.read(70_000, 1), None);
        assert_eq!(file.read(0, 10), Some(vec![1; 10]));

        // After this overwrite, only the record knows of the damage.
        file.sync();
        file.staging.write_at(0, &[1; 10], &NoBase).unwrap();
    }
}

#[test]
fn lost_end_is_damage_after_a_crash() {
    let mut file = Synced::of_ones();
    file.on_disk().set_len(131_072).unwrap();
    file.crash();
    assert_eq!(file.staging.damage(), Some(131_072..LEN as u64));
}

#[test]
fn damage_beside_an_unsynced_overwrite_is_found() {
    // The simulated disk has no extended attributes.
    let disks: [Arc<dyn Disk>; 2] = [system_disk(), Arc::new(SimDisk::default())];
    for disk in disks {
        let mut file = Synced::of_ones_on(disk);
        file.staging.write_at(0, &[2; 10], &NoBase).unwrap();
        file.damage(70_000);
        for _ in 0..2 {
            file.crash();
            assert_eq!(file.staging.damage(), Some(65_536..131_072));
            assert_eq!(file.read(0, 10), Some(vec![2; 10]));
        }
    }
}

#[test]
fn steady_overwrites_cost_one_flush_per_tick() {
    let disk = SimDisk::default();
    let mut file = Synced::of_ones_on(Arc::new(disk.clone()));
    let mut flushes = Vec::new();
    for byte in 2..6 {
        file.sync();
        file.staging.close_tag();
        let before = disk.syncs();
        for offset in [0, 140_000, 199_000] {
            file.staging.write_at(offset, &[byte; 10], &NoBase).unwrap();
        }
        flushes.push(disk.syncs() - before);
    }
    assert_eq!(flushes, [2, 1, 1, 1]);

    // By now, only the regions that the program keeps writing to are open.
    file.damage(70_000);
    file.crash();
    assert_eq!(file.staging.damage(), Some(65_536..131_072));
}

#[test]
fn lost_end_of_an_overwritten_file_is_no_truncation() {
    let mut file = Synced::of_ones();
    for offset in [0, 150_000] {
        file.staging.write_at(offset, &[2; 10], &NoBase).unwrap();
    }
    file.on_disk().set_len(140_000).unwrap();
    for _ in 0..2 {
        file.crash();
        assert_eq!(file.staging.damage(), Some(131_072..LEN as u64));
    }
}

#[test]
fn missing_file_loses_only_its_own_pages() {
    for has_checksums in [true, false] {
        let mut file = Synced::over(LEN as u64);
        file.staging.write_at(69_632, &[1; 4096], &Sevens).unwrap();
        file.sync();
        if !has_checksums {
            file.pages = file.staging.pages().into_iter().collect();
        }
        std::fs::remove_file(file.path()).unwrap();

        // The first recovery is interrupted before it has written a record.
        file.crash();
        for _ in 0..2 {
            file.crash();
            assert_eq!(file.staging.damage(), Some(69_632..73_728));
            assert_eq!(file.read(70_000, 1), None);
            assert_eq!(file.read(0, 10), Some(vec![7; 10]));
            file.sync();
        }

        assert!(!file.staging.repair_chunk(1, vec![7; 65_536]).unwrap());
        assert_eq!(file.staging.repair_chunk(1, vec![1; 65_536]).unwrap(), has_checksums);
        assert_eq!(file.read(69_631, 2), has_checksums.then(|| vec![7, 1]));
    }
}

#[test]
fn record_of_an_earlier_release_reveals_damage() {
    let mut file = Synced::of_ones();
    let hash = xxhash_rust::xxh3::xxh3_64(&vec![1; 65_536]) as u32;
    let entry = [&[1][..], &65_536u32.to_le_bytes(), &hash.to_le_bytes()].concat();
    file.pages = file.staging.pages().into_iter().collect();
    file.pages.insert((1 << 63) + 1024, 1u64.to_le_bytes().to_vec());
    file.pages.insert((1 << 63) + 1025, entry);

    file.crash();
    assert_eq!(file.staging.damage(), None);
    file.damage(70_000);
    file.crash();
    assert_eq!(file.staging.damage(), Some(65_536..131_072));

    file.on_disk().set_len(100_000).unwrap();
    file.crash();
    assert_eq!(file.read(150_000, 1), None);
}

#[test]
fn unsynced_changes_are_never_taken_for_damage() {
    for seed in 0..450 {
        let mut random = fastrand::Rng::with_seed(seed);
        // Most runs use the simulated disk, and cut its power.
        let simulated = (seed >= 150).then(SimDisk::default);
        let disk = simulated.clone().map_or_else(system_disk, |disk| Arc::new(disk));
        let mut file = Synced::on(disk, random.u64(..100_000) * random.u64(..2));
        file.sync();
        // The record that a crash restores, which need not be the last one.
        let mut durable = (file.sizes, file.pages.clone());
        for _ in 0..40 {
            let start = random.u64(..if seed % 2 == 0 { 150_000 } else { 1_000_000 });
            let data = vec![random.u8(..3); random.usize(1..9000)];
            let range = start..start + data.len() as u64;
            match random.u8(..12) {
                0 | 1 => file.staging.write_at(start, &data, &Sevens).unwrap(),
                2 | 3 => file.staging.write_at(file.staging.len(), &data, &Sevens).unwrap(),
                4 => file.staging.set_len(start + 1, &Sevens).unwrap(),
                5 => file.staging.zero_range(range, random.bool(), &Sevens).unwrap(),
                6 => file.staging.complete_leaf(random.u64(..3), &Sevens).unwrap(),
                7 => file.staging.close_tag(),
                8 => file.sync(),
                9 | 10 => {
                    file.sync();
                    durable = (file.sizes, file.pages.clone());
                }
                _ => {
                    (file.sizes, file.pages) = durable.clone();
                    if let Some(disk) = simulated.as_ref().filter(|_| random.bool()) {
                        disk.crash(&mut random);
                    }
                    file.crash();
                }
            }
            assert_eq!(file.staging.damage(), None, "seed {seed}");
            assert!(file.read(0, 600_000).is_some(), "seed {seed}");
        }
    }
}
