//! Remembers which blocks of a cache came from a backend.
//!
//! Dropping such a block leaves its file as safe as if nobody had read it, so that needs no new
//! verification of the file's copies. A block that was written here does.
//!
//! An entry names a block together with its pack. It therefore says nothing about the same block once
//! that has been dropped and written anew, and no entry ever has to be removed. A lost entry only
//! costs a verification, so the files are not synced.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::runtime::if_exists;
use crate::store::error::Result;
use crate::store::index::Location;
use crate::store::local::LocalStore;
use crate::types::{Cid, SegmentId};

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
    bytes.as_chunks().0.iter().copied().take(GENERATION_ENTRIES).collect()
}

struct Generations {
    newer: HashSet<Entry>,
    older: HashSet<Entry>,
    /// The file of `newer`, from the first download on.
    log: Option<File>,
}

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

    fn contains(&self, entry: &Entry) -> bool {
        let generations = self.generations.lock();
        generations.newer.contains(entry) || generations.older.contains(entry)
    }

    fn add(&self, entry: Entry) -> io::Result<()> {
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

impl LocalStore {
    /// Records that the present copy of `block` came from a backend.
    pub(in crate::store) fn note_download(&self, block: &Cid) -> Result<()> {
        let Some(downloads) = &self.downloads else { return Ok(()) };
        if let Some(location) = self.find(block)?
            && let Err(error) = downloads.add(entry(block, location.segment))
        {
            tracing::debug!(%error, "cannot record a download; it is forgotten at the next mount");
        }
        Ok(())
    }

    /// Returns whether the copy of `block` at `location` is known to have come from a backend.
    pub(crate) fn is_download(&self, block: &Cid, location: &Location) -> bool {
        self.downloads.as_ref().is_some_and(|all| all.contains(&entry(block, location.segment)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::cid;

    fn numbered(number: usize) -> Entry {
        entry(&cid::of_raw(b"block"), SegmentId(number as u64))
    }

    #[test]
    fn entries_outlive_a_restart_and_a_torn_write() {
        let dir = tempfile::tempdir().unwrap();
        Downloads::load(dir.path()).add(numbered(1)).unwrap();
        open_log(&dir.path().join(NEWER_FILE)).unwrap().write_all(b"torn").unwrap();
        Downloads::load(dir.path()).add(numbered(2)).unwrap();

        let loaded = Downloads::load(dir.path());
        assert_eq!([1, 2, 3].map(|number| loaded.contains(&numbered(number))), [true, true, false]);
    }

    #[test]
    fn oldest_generation_is_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let downloads = Downloads::load(dir.path());
        (0..=2 * GENERATION_ENTRIES).for_each(|number| downloads.add(numbered(number)).unwrap());

        for kept in [downloads, Downloads::load(dir.path())] {
            let numbers = [GENERATION_ENTRIES - 1, GENERATION_ENTRIES, 2 * GENERATION_ENTRIES];
            assert_eq!(numbers.map(|number| kept.contains(&numbered(number))), [false, true, true]);
        }
    }
}
