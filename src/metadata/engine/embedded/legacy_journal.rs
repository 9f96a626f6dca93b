//! Migration of fjall's own journal, which format 1 volumes wrote to. On open, the journal is
//! flushed to tables and then stays empty.
//!
//! Commits that were not persisted may be partially present, because pages reach the disk in any
//! order. fjall 3.1 drops a truncated batch, but refuses to open (or panics) on a batch with a
//! hole. The newest journal is therefore checked first, and everything after its last complete
//! batch is moved aside. Sealed journals were synced before the next one was started, so a hole in
//! them is corruption and remains an error.
//!
//! A *persist* is a sync of the journal. Each persist starts after the previous one has finished,
//! and first commits a row with its number, the *persist mark*. These marks distinguish a torn tail
//! from corruption of synced data: an intact mark proves that everything before the previous mark
//! was synced. If that previous mark lies beyond the first bad byte, synced data is corrupt.
//! Corruption of data that only the last persist covered is indistinguishable from a torn tail.
//!
//! The format is fjall's (`journal/entry.rs`), little-endian. A batch consists of:
//! - a start entry, `01 count:u32 seqno:u64`;
//! - `count` items,
//!   `02 type:u8 compression:u8 keyspace:u64 key_len:u16 len:u32 stored_len:u32 key value`,
//!   or clears, `04 keyspace:u64`;
//! - an end entry, `03 xxh3:u64 "FJL" 03`, whose hash covers all items and clears.
//!
//! Preallocated zeros follow the last batch.

use std::fs::File;
use std::hash::Hasher as _;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fjall::{AbstractTree, Database, Keyspace, PersistMode};
use xxhash_rust::xxh3::Xxh3;

use super::errors::{damaged, io_error};
use super::wal::set_aside;
use crate::metadata::error::MetadataError;
use crate::runtime::if_exists;

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const TRAILER: [u8; 4] = [b'F', b'J', b'L', 3];

/// The length of a start or end entry, including its tag.
const DELIMITER_BYTES: usize = 13;
/// The length of an item's fields between its tag and its key.
const ITEM_HEADER_BYTES: usize = 20;
/// The length of a clear after its tag.
const CLEAR_BYTES: u64 = 8;

/// Key of the persist mark, whose value is a big-endian u64.
const PERSIST_KEY: &[u8; 8] = b"Fpersist";
/// Maximum bytes after the last complete batch that are searched for marks.
const MAX_SEARCH_BYTES: u64 = 32 << 20;
const READ_BUFFER_BYTES: usize = 256 << 10;
/// Time limit for flushing the journal to tables.
const FLUSH_TIMEOUT: Duration = Duration::from_mins(5);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Truncates the newest journal in `dir` after its last complete batch. Call this before opening
/// fjall.
///
/// # Errors
/// Fails with `Unopenable` if synced bytes are corrupt or the journal is missing, or with
/// `Storage`.
pub(super) fn truncate_torn_tail(dir: &Path) -> Result<(), MetadataError> {
    let Some(path) = newest_journal(dir).map_err(io_error)? else {
        // Only a new database, which has no `version` file yet, may lack a journal. Without one,
        // fjall would restart its sequence numbers at 0, and snapshots would see no tables.
        if dir.join("version").exists() {
            let text = format!("the journal in {} is missing", dir.display());
            return Err(MetadataError::Unopenable(text));
        }
        return Ok(());
    };

    let mut file = File::open(&path).map_err(io_error)?;
    let intact = scan_complete_batches(&file).map_err(io_error)?;
    let tail = intact.end..end_of_data(&file, intact.end).map_err(io_error)?;
    if tail.is_empty() {
        Ok(())
    } else if is_synced_data_corrupt(&mut file, tail.clone(), intact.last_mark).map_err(io_error)? {
        Err(damaged(&path, intact.end))
    } else {
        set_aside(&path, tail).map_err(io_error)
    }
}

/// Flushes the rows that fjall replayed to tables, then empties the journal so that it is not
/// replayed over newer tables. If this is interrupted, the journal is either intact or no longer
/// needed.
#[expect(clippy::disallowed_methods, reason = "fjall does not signal a finished flush")]
pub(super) fn flush_to_tables(
    dir: &Path,
    database: &Database,
    keyspaces: [&Keyspace; 2],
) -> fjall::Result<()> {
    for keyspace in keyspaces {
        keyspace.rotate_memtable()?;
    }

    let start = Instant::now();
    while database.journal_count() > 1
        || keyspaces.iter().any(|keyspace| keyspace.tree.sealed_memtable_count() > 0)
    {
        // Surfaces a failure of fjall's worker thread.
        database.persist(PersistMode::Buffer)?;
        if start.elapsed() > FLUSH_TIMEOUT {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
        std::thread::sleep(FLUSH_POLL_INTERVAL);
    }

    match newest_journal(dir)? {
        // `File::create` truncates the existing file.
        Some(path) if path.metadata()?.len() > 0 => Ok(File::create(path)?.sync_all()?),
        _ => Ok(()),
    }
}

/// Returns the path of the `<number>.jnl` file in `dir` with the highest number.
fn newest_journal(dir: &Path) -> io::Result<Option<PathBuf>> {
    let Some(entries) = if_exists(std::fs::read_dir(dir))? else { return Ok(None) };
    let mut newest: Option<(u64, PathBuf)> = None;
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "jnl") {
            continue;
        }

        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        if let Some(number) = number
            && newest.as_ref().is_none_or(|(highest, _)| number > *highest)
        {
            newest = Some((number, path));
        }
    }

    Ok(newest.map(|(_, path)| path))
}

/// The complete batches at the start of a journal.
struct IntactPrefix {
    /// The offset after the last complete batch.
    end: u64,
    /// The last persist mark in those batches.
    last_mark: Option<u64>,
}

/// Reads batches up to the first one that is incomplete or corrupt.
fn scan_complete_batches(file: &File) -> io::Result<IntactPrefix> {
    let length = file.metadata()?.len();
    let reader = BufReader::with_capacity(READ_BUFFER_BYTES, file);
    let mut input = Input { reader, offset: 0, length };

    let mut intact = IntactPrefix { end: 0, last_mark: None };
    while let Some(batch) = read_batch(&mut input)? {
        intact.end = input.offset;
        intact.last_mark = batch.mark.or(intact.last_mark);
    }
    Ok(intact)
}

/// Returns whether intact marks in `tail` prove that its first bad byte had been synced. `before`
/// is the last mark before `tail`.
fn is_synced_data_corrupt(
    file: &mut File,
    tail: Range<u64>,
    before: Option<u64>,
) -> io::Result<bool> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(tail.start))?;
    (&*file).take((tail.end - tail.start).min(MAX_SEARCH_BYTES)).read_to_end(&mut bytes)?;

    // The batch boundaries in the tail are unknown, so try to read a batch at every offset.
    let mut offset = 0;
    let mut first_mark_in_tail = None;
    while let Some(rest) = bytes.get(offset..).filter(|rest| !rest.is_empty()) {
        let mut input = Input { reader: rest, offset: 0, length: rest.len() as u64 };
        let batch = if rest[0] == START { read_batch(&mut input)? } else { None };
        let Some(batch) = batch else {
            offset += 1;
            continue;
        };

        offset += input.offset as usize;
        let Some(mark) = batch.mark else { continue };
        // This mark proves that everything up to the preceding mark was synced. That one lies
        // beyond the bad byte if it is newer than the last mark before the tail, or was found in
        // the tail.
        let follows_lost_mark = before.is_some_and(|before| mark >= before + 2);
        if follows_lost_mark || first_mark_in_tail.is_some_and(|first| mark > first) {
            return Ok(true);
        }
        first_mark_in_tail.get_or_insert(mark);
    }

    Ok(false)
}

/// Returns the offset after the last non-zero byte at or after `start`, or `start` if there is
/// none.
fn end_of_data(mut file: &File, start: u64) -> io::Result<u64> {
    file.seek(SeekFrom::Start(start))?;
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    let mut offset = start;
    let mut last = start;
    loop {
        let read = file.read(&mut buffer)?;
        if read == 0 {
            return Ok(last);
        }
        if let Some(index) = buffer.iter().take(read).rposition(|byte| *byte != 0) {
            last = offset + index as u64 + 1;
        }
        offset += read as u64;
    }
}

/// A reader that knows its length, so that a truncated entry is not an I/O error.
struct Input<R> {
    reader: R,
    offset: u64,
    length: u64,
}

impl<R: Read> Input<R> {
    /// Reads `N` bytes, or returns `None` if fewer remain.
    fn take<const N: usize>(&mut self) -> io::Result<Option<[u8; N]>> {
        let mut bytes = [0; N];
        Ok(self.fill(&mut bytes)?.then_some(bytes))
    }

    /// Fills `bytes`, or returns false if too few remain.
    fn fill(&mut self, bytes: &mut [u8]) -> io::Result<bool> {
        if self.length - self.offset < bytes.len() as u64 {
            return Ok(false);
        }
        self.reader.read_exact(bytes)?;
        self.offset += bytes.len() as u64;
        Ok(true)
    }

    /// Hashes the next `count` bytes, or returns false if fewer remain.
    fn hash(&mut self, mut count: u64, hasher: &mut Xxh3) -> io::Result<bool> {
        if self.length - self.offset < count {
            return Ok(false);
        }

        let mut buffer = [0; 4096];
        while count > 0 {
            let step = count.min(buffer.len() as u64);
            // `step` is at most the length of the buffer.
            let part = &mut buffer[..step as usize];
            self.fill(part)?;
            hasher.update(part);
            count -= step;
        }

        Ok(true)
    }
}

/// A complete journal batch.
struct Batch {
    /// The persist mark, if the batch contains one.
    mark: Option<u64>,
}

/// Reads one batch, or returns `None` if it is incomplete or corrupt.
fn read_batch<R: Read>(input: &mut Input<R>) -> io::Result<Option<Batch>> {
    // The eight ignored bytes are the sequence number.
    let Some([START, count @ .., _, _, _, _, _, _, _, _]) = input.take::<DELIMITER_BYTES>()? else {
        return Ok(None);
    };

    let mut hasher = Xxh3::new();
    let mut batch = Batch { mark: None };
    for _ in 0..u32::from_le_bytes(count) {
        let is_complete = match input.take()? {
            Some([ITEM]) => read_item(input, &mut hasher, &mut batch)?,
            Some([CLEAR]) => {
                hasher.update(&[CLEAR]);
                input.hash(CLEAR_BYTES, &mut hasher)?
            }
            _ => false,
        };
        if !is_complete {
            return Ok(None);
        }
    }

    let Some([END, hash @ .., t0, t1, t2, t3]) = input.take::<DELIMITER_BYTES>()? else {
        return Ok(None);
    };
    let is_intact = [t0, t1, t2, t3] == TRAILER && u64::from_le_bytes(hash) == hasher.finish();
    Ok(is_intact.then_some(batch))
}

/// Hashes an item whose tag was just read, and records it in `batch` if it is a persist mark.
/// Returns false if the item is truncated.
fn read_item<R: Read>(
    input: &mut Input<R>,
    hasher: &mut Xxh3,
    batch: &mut Batch,
) -> io::Result<bool> {
    let Some(header) = input.take::<ITEM_HEADER_BYTES>()? else { return Ok(false) };
    hasher.update(&[ITEM]);
    hasher.update(&header);

    // The header ends with `key_len:u16 len:u32 stored_len:u32`.
    let [.., k0, k1, _, _, _, _, v0, v1, v2, v3] = header;
    let key_len = u16::from_le_bytes([k0, k1]);
    let stored_len = u32::from_le_bytes([v0, v1, v2, v3]);
    // A persist mark has a key and a value of 8 bytes each.
    let may_be_mark = key_len == 8 && stored_len == 8;
    if !may_be_mark {
        return input.hash(u64::from(key_len) + u64::from(stored_len), hasher);
    }

    let Some(row) = input.take::<16>()? else { return Ok(false) };
    hasher.update(&row);
    let (key, value) = row.split_at(PERSIST_KEY.len());
    if key == PERSIST_KEY {
        batch.mark = value.try_into().ok().map(u64::from_be_bytes);
    }
    Ok(true)
}
