//! Remembers which blocks of a cache came from a backend.
//!
//! Before a block that was written on this machine is evicted, its file's copies on the backends
//! must be verified. A downloaded block needs no such verification: evicting it leaves the file as
//! safe as it was before the download.
//!
//! An entry identifies a block together with the pack file that holds it. If the block is evicted
//! and later written anew, it is in another pack and the old entry no longer matches, so no entry
//! ever has to be removed. A lost entry only costs a verification, so the files are not synced.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::if_exists;
use cairnfs_base::types::{Cid, SegmentId};
use parking_lot::Mutex;

const NEWER_FILE: &str = "downloaded";
const OLDER_FILE: &str = "downloaded.1";
/// Entries in each of the two generations. They fill a hash table of 2 MiB.
const GENERATION_ENTRIES: usize = 114_000;
const ENTRY_BYTES: usize = 16;

/// The start of a block's digest, and the id of its pack.
type Entry = [u8; ENTRY_BYTES];

fn entry(block: &Cid, segment: SegmentId) -> Entry {
    let mut entry = [0; ENTRY_BYTES];
    let (digest, pack) = entry.split_at_mut(ENTRY_BYTES / 2);
    for (to, from) in digest.iter_mut().zip(block.hash().digest()) {
        *to = *from;
    }
    pack.copy_from_slice(&segment.0.to_le_bytes());
    entry
}

fn read_entries(path: &Path) -> HashSet<Entry> {
    let bytes = if_exists(fs::read(path)).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read which blocks were downloaded; eviction verifies them");
        None
    });
    let bytes = bytes.unwrap_or_default();
    let (entries, _torn_tail) = bytes.as_chunks();
    entries.iter().copied().take(GENERATION_ENTRIES).collect()
}

/// The entries in two generations. When the newer one is full, it replaces the older one.
struct Generations {
    newer: HashSet<Entry>,
    older: HashSet<Entry>,
    /// The file to which the entries of `newer` are appended. It is opened on first use.
    log: Option<File>,
}

/// The set of recently downloaded blocks, which is kept in memory and in two files.
pub(crate) struct Downloads {
    directory: PathBuf,
    generations: Mutex<Generations>,
}

impl Downloads {
    pub fn load(directory: &Path) -> Self {
        let newer = read_entries(&directory.join(NEWER_FILE));
        let older = read_entries(&directory.join(OLDER_FILE));
        let generations = Mutex::new(Generations { newer, older, log: None });
        Self { directory: directory.to_owned(), generations }
    }

    /// Returns whether the copy of `block` in `pack` is known to have come from a backend.
    pub fn contains(&self, block: &Cid, pack: SegmentId) -> bool {
        let entry = &entry(block, pack);
        let generations = self.generations.lock();
        generations.newer.contains(entry) || generations.older.contains(entry)
    }

    /// Records that the copy of `block` in `pack` came from a backend. If the file cannot be
    /// written, the entry lasts only until the next mount.
    pub fn add(&self, block: &Cid, pack: SegmentId) -> io::Result<()> {
        let entry = entry(block, pack);
        let path = self.directory.join(NEWER_FILE);
        let mut generations = self.generations.lock();
        if generations.newer.len() >= GENERATION_ENTRIES {
            generations.older = std::mem::take(&mut generations.newer);
            generations.log = None;
            if_exists(fs::rename(&path, self.directory.join(OLDER_FILE)))?;
        }
        if !generations.newer.insert(entry) {
            return Ok(());
        }

        let mut log = match generations.log.take() {
            Some(log) => log,
            None => open_log(&path)?,
        };
        log.write_all(&entry)?;
        generations.log = Some(log);
        Ok(())
    }
}

/// Opens the file for appending, and cuts off an entry that a crash or a full disk has torn.
fn open_log(path: &Path) -> io::Result<File> {
    let log = File::options().append(true).create(true).open(path)?;
    let length = log.metadata()?.len();
    log.set_len(length - length % ENTRY_BYTES as u64)?;
    Ok(log)
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

    fn add(downloads: &Downloads, number: usize) {
        downloads.add(&cid::of_raw(b"block"), SegmentId(number as u64)).unwrap();
    }

    fn has(downloads: &Downloads, number: usize) -> bool {
        downloads.contains(&cid::of_raw(b"block"), SegmentId(number as u64))
    }

    #[test]
    fn entries_outlive_a_restart_and_a_torn_write() {
        let dir = tempfile::tempdir().unwrap();
        add(&Downloads::load(dir.path()), 1);
        open_log(&dir.path().join(NEWER_FILE)).unwrap().write_all(b"torn").unwrap();
        add(&Downloads::load(dir.path()), 2);

        let loaded = Downloads::load(dir.path());
        assert_eq!([1, 2, 3].map(|number| has(&loaded, number)), [true, true, false]);
    }

    #[test]
    fn oldest_generation_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let downloads = Downloads::load(dir.path());
        (0..=2 * GENERATION_ENTRIES).for_each(|number| add(&downloads, number));

        for kept in [downloads, Downloads::load(dir.path())] {
            let numbers = [GENERATION_ENTRIES - 1, GENERATION_ENTRIES, 2 * GENERATION_ENTRIES];
            assert_eq!(numbers.map(|number| has(&kept, number)), [false, true, true]);
        }
    }
}
