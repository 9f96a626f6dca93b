//! The write-ahead log. Each commit is one write, and concurrent syncs share one flush (group
//! commit).
//!
//! The log is a single stream of records, split into files named after the position of their first
//! byte. `src/docs/reference/formats.md` describes the format. Each record stores the position up
//! to which the stream was durable when it was written. This distinguishes corruption of
//! acknowledged data from the torn tail that a power failure leaves.
//!
//! A *position* is a byte offset in the whole stream. After a failure that makes its contents
//! uncertain, the log is poisoned, and rejects all appends and syncs.

#[cfg(any(test, fuzzing))]
pub(super) mod fuzz;
pub(super) mod salvage;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_base::runtime::{failpoint, replace_file};
use parking_lot::{Condvar, Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::errors::{damaged, io_error, poisoned_error};
use crate::engine::row_buffer::{Row, RowBuffer};
use crate::error::{MetadataError, Result};

/// The version of the record format, which is the first byte of each record.
const VERSION: u8 = 1;
/// Record header: version, length of the rows and durable position.
const HEADER_BYTES: usize = 13;
/// The position in the header of the length of the rows.
const LENGTH_FIELD: Range<usize> = 1..5;
const CHECKSUM_BYTES: usize = 8;
const CHECKSUM_TOP_BIT: u64 = 1 << 63;
/// The `min_durable` with which [`parse_record`] accepts every intact record.
const ANY_DURABLE_POSITION: u64 = 0;
/// Zeros preallocated ahead of small syncs. Those syncs then change neither the block map nor the
/// file length, which halves their latency. See `src/docs/design/metadata.md`.
static ZEROS: [u8; 256 << 10] = [0; 256 << 10];
/// Larger syncs gain too little from preallocation.
const SMALL_SYNC_BYTES: u64 = 32 << 10;
/// Largest record buffer that is kept for reuse.
const MAX_RETAINED_BUFFER_BYTES: usize = 1 << 20;

/// An open write-ahead log.
pub(super) struct Wal {
    dir: PathBuf,
    /// An open handle of `dir`, which is synced to make the names of new files durable.
    dir_handle: File,
    state: Mutex<State>,
    /// Notified when a sync ends.
    synced: Condvar,
}

/// The positions and open files of the log, which its lock protects.
struct State {
    /// The newest file.
    file: Arc<File>,
    /// The position of the first byte of `file`.
    start: u64,
    /// Earlier files that still need a sync.
    unsynced: Vec<Arc<File>>,
    /// End position of the last record.
    end: u64,
    /// End position of the preallocated zeros.
    zeroed_end: u64,
    /// End position of the durable data.
    durable: u64,
    /// Start position of the newest file whose directory entry is durable.
    durable_name_start: u64,
    is_syncing: bool,
    /// The reason that the log was poisoned, if it was.
    poison_reason: Option<String>,
    /// The buffer of the previous append, which the next one reuses.
    record: RowBuffer,
}

/// An intact record that was parsed from a log file.
struct Record<'b> {
    rows: &'b [u8],
    /// The length of the whole record, including its header and checksum.
    len: usize,
}

/// An item replayed by [`Wal::open`].
pub(super) enum Replayed<'r> {
    /// The rows of a commit, in [`RowBuffer`] encoding.
    Commit(&'r [u8]),
    /// The next file begins at this position.
    File(u64),
}

/// Returns a checksum seeded with `position`, so that a record is valid only there. The top bit is
/// set, so that no record ends in a zero byte.
fn checksum(bytes: &[u8], position: u64) -> [u8; CHECKSUM_BYTES] {
    (xxh3_64_with_seed(bytes, position) | CHECKSUM_TOP_BIT).to_le_bytes()
}

/// Parses the record at the start of `bytes`. Returns `None` unless it is intact and its durable
/// position is at least `min_durable`.
fn parse_record(bytes: &[u8], position: u64, min_durable: u64) -> Option<Record<'_>> {
    let (&[VERSION, l0, l1, l2, l3, ref durable @ ..], rest) =
        bytes.split_first_chunk::<HEADER_BYTES>()?
    else {
        return None;
    };
    if !(min_durable..=position).contains(&u64::from_le_bytes(*durable)) {
        return None;
    }

    let (rows, rest) = rest.split_at_checked(u32::from_le_bytes([l0, l1, l2, l3]) as usize)?;
    let checksummed_len = HEADER_BYTES + rows.len();
    let is_intact = *rest.first_chunk()? == checksum(&bytes[..checksummed_len], position);
    is_intact.then_some(Record { rows, len: checksummed_len + CHECKSUM_BYTES })
}

fn path_of(dir: &Path, start: u64) -> PathBuf {
    dir.join(format!("{start:016x}.log"))
}

/// Returns the start positions of the log files, in order.
fn list_file_starts(dir: &Path) -> io::Result<Vec<u64>> {
    let mut starts = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        let digits = name.to_str().and_then(|name| name.strip_suffix(".log"));
        starts.extend(digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()));
    }
    starts.sort_unstable();
    Ok(starts)
}

/// Truncates a file at the start of `tail`, and saves the tail in a `.torn` file next to it.
pub(super) fn set_aside(path: &Path, tail: Range<u64>) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let kept = path.with_extension("torn");
    let mut bytes = vec![0; (tail.end - tail.start) as usize];
    file.read_exact_at(&mut bytes, tail.start)?;
    replace_file(&kept, &bytes, 0o600)?;
    failpoint::reach("metadata.log.set_aside");

    file.set_len(tail.start)?;
    failpoint::reach("metadata.log.cut");
    tracing::warn!(
        bytes = bytes.len(), kept = %kept.display(),
        "the metadata log has a torn tail from a crash; unsynced data was moved aside"
    );
    file.sync_all()
}

/// The unsynced data at the end of one log file.
struct TornTail {
    path: PathBuf,
    /// The offsets of the data within the file.
    range: Range<u64>,
    /// Whether the file follows the last complete record, so that it is removed once its data is
    /// set aside.
    is_later_file: bool,
}

/// Handles the data after `end`, the last complete record in the file at `start`, and in the
/// `later` files. Data that was never synced is set aside. If it had been synced, this reports
/// corruption and changes nothing.
fn truncate_torn_tail(dir: &Path, start: u64, end: u64, later: &[u64]) -> Result<()> {
    let mut tails = Vec::new();
    let later_files = later.iter().map(|file_start| (*file_start, 0));
    for (file_start, intact_len) in later_files.chain([(start, end - start)]) {
        let path = path_of(dir, file_start);
        let bytes = std::fs::read(&path).map_err(io_error)?;
        // Trailing zeros are preallocated space, since no record ends in a zero byte.
        let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1);

        // A record whose durable position is past `end` shows that the bytes at `end` were synced.
        let proves_sync = |offset: u64| {
            parse_record(&bytes[offset as usize..], file_start + offset, end + 1).is_some()
        };
        if (intact_len..len).any(proves_sync) {
            return Err(damaged(&path_of(dir, start), end - start));
        }
        tails.push(TornTail { path, range: intact_len..len, is_later_file: file_start != start });
    }

    for TornTail { path, range, is_later_file } in tails {
        if !range.is_empty() {
            set_aside(&path, range).map_err(io_error)?;
        }
        if is_later_file {
            std::fs::remove_file(&path).map_err(io_error)?;
        }
    }

    Ok(())
}

/// Replays the intact records of the file that begins at position `start`, and returns the position
/// after the last one.
fn replay_file(path: &Path, start: u64, replay: &mut dyn FnMut(Replayed<'_>)) -> Result<u64> {
    let bytes = std::fs::read(path).map_err(io_error)?;
    let mut end = start;
    while let Some(record) =
        parse_record(&bytes[(end - start) as usize..], end, ANY_DURABLE_POSITION)
    {
        end += record.len as u64;
        replay(Replayed::Commit(record.rows));
    }
    Ok(end)
}

impl Wal {
    /// Replays the commits from position `from` and makes them durable. Earlier commits are already
    /// in the engine's on-disk tables, so their files are deleted. `None` means that nothing has
    /// been flushed to tables yet; the log is then created if it does not exist.
    ///
    /// # Errors
    /// Fails with `Unopenable` if durable data is corrupt or missing, or with `Storage` or
    /// `NoSpace`.
    pub fn open(
        dir: &Path,
        from: Option<u64>,
        replay: &mut dyn FnMut(Replayed<'_>),
    ) -> Result<Self> {
        let mut start = from.unwrap_or(0);
        let mut starts = list_file_starts(dir).map_err(io_error)?;
        if from.is_none() && starts.is_empty() {
            File::create_new(path_of(dir, start)).map_err(io_error)?;
        } else if !starts.contains(&start) {
            let path = path_of(dir, start);
            return Err(MetadataError::Unopenable(format!("{} is missing", path.display())));
        }

        let replay_start = start;
        let (file, end) = loop {
            starts.retain(|later| *later > start);
            let path = path_of(dir, start);
            let end = replay_file(&path, start, replay)?;

            // The stream continues only if a file starts exactly where these records end.
            let has_next_file = starts.first() == Some(&end);
            if !has_next_file {
                truncate_torn_tail(dir, start, end, &starts)?;
            }

            let file = File::options().write(true).open(&path).map_err(io_error)?;
            file.sync_data().map_err(io_error)?;
            if !has_next_file {
                break (Arc::new(file), end);
            }
            start = end;
            replay(Replayed::File(start));
        };

        let dir_handle = File::open(dir).map_err(io_error)?;
        dir_handle.sync_all().map_err(io_error)?;
        let state = Mutex::new(State {
            file,
            start,
            unsynced: Vec::new(),
            end,
            zeroed_end: end,
            durable: end,
            durable_name_start: start,
            is_syncing: false,
            poison_reason: None,
            record: RowBuffer::default(),
        });

        let log = Self { dir: dir.to_owned(), dir_handle, state, synced: Condvar::new() };
        log.remove_before(replay_start);
        Ok(log)
    }

    /// Returns the range of positions in the newest file.
    pub fn newest(&self) -> Range<u64> {
        let state = self.state.lock();
        state.start..state.end
    }

    fn lock_unpoisoned(&self) -> Result<MutexGuard<'_, State>> {
        let state = self.state.lock();
        if let Some(reason) = &state.poison_reason {
            return Err(poisoned_error(reason));
        }
        Ok(state)
    }

    /// Replaces the current file, for fault injection, and returns the previous one.
    #[cfg(test)]
    pub fn swap(&self, file: Arc<File>) -> Arc<File> {
        std::mem::replace(&mut self.state.lock().file, file)
    }

    /// Fails if the log is poisoned.
    pub fn check(&self) -> Result<()> {
        self.lock_unpoisoned().map(drop)
    }

    /// Rejects all further appends and syncs with `reason`.
    pub fn poison(&self, reason: String) {
        self.state.lock().poison_reason.get_or_insert(reason);
    }

    /// Writes a commit of less than 4 GiB to the operating system. On error the commit is not in
    /// the log, but later appends may succeed.
    pub fn append<'r>(&self, rows: impl Iterator<Item = Row<'r>>) -> Result<()> {
        let state = &mut *self.lock_unpoisoned()?;
        let mut record = std::mem::take(&mut state.record);
        record.bytes.clear();
        // The length field is filled in once the rows are encoded.
        record.bytes.extend([VERSION, 0, 0, 0, 0]);
        record.bytes.extend(state.durable.to_le_bytes());
        rows.for_each(|row| record.push(row));
        let len = (record.bytes.len() - HEADER_BYTES) as u32;
        record.bytes[LENGTH_FIELD].copy_from_slice(&len.to_le_bytes());
        record.bytes.extend(checksum(&record.bytes, state.end));

        // A partial write is not a valid record. It is either overwritten or treated as a torn
        // tail.
        state.file.write_all_at(&record.bytes, state.end - state.start).map_err(io_error)?;
        state.end += record.bytes.len() as u64;
        if record.bytes.capacity() <= MAX_RETAINED_BUFFER_BYTES {
            state.record = record;
        }
        Ok(())
    }

    /// Starts a new file and returns its start position. The current file must not be empty.
    pub fn rotate(&self) -> Result<u64> {
        let state = &mut *self.lock_unpoisoned()?;
        debug_assert!(state.end > state.start, "the current log file is empty");
        let file = File::create_new(path_of(&self.dir, state.end)).map_err(io_error)?;
        state.unsynced.push(std::mem::replace(&mut state.file, Arc::new(file)));
        state.start = state.end;
        state.zeroed_end = state.end;
        Ok(state.start)
    }

    /// Blocks until all earlier appends and new files are durable. One caller flushes on behalf of
    /// all, while commits continue. A failure poisons the log, because the kernel reports an fsync
    /// error only once.
    pub fn sync(&self) -> Result<()> {
        let mut state = self.state.lock();
        let wanted_end = state.end;
        let wanted_start = state.start;
        loop {
            if let Some(reason) = &state.poison_reason {
                return Err(poisoned_error(reason));
            }
            if state.durable >= wanted_end && state.durable_name_start >= wanted_start {
                return Ok(());
            }
            if state.is_syncing {
                self.synced.wait(&mut state);
            } else {
                self.sync_for_all(&mut state);
            }
        }
    }

    /// Syncs everything that was appended so far, records the outcome in `state`, and wakes the
    /// waiting callers. The lock is released during the I/O.
    fn sync_for_all(&self, state: &mut MutexGuard<'_, State>) {
        state.is_syncing = true;
        state.preallocate_zeros();
        let end = state.end;
        let start = state.start;
        let is_name_durable = state.durable_name_start == state.start;
        let mut files = std::mem::take(&mut state.unsynced);
        files.push(Arc::clone(&state.file));

        let result = MutexGuard::unlocked(state, || {
            failpoint::reach("metadata.persist.begun");
            files.iter().try_for_each(|file| file.sync_data())?;
            failpoint::reach("metadata.persist.ended");
            if is_name_durable { Ok(()) } else { self.dir_handle.sync_all() }
        });
        match result {
            Ok(()) => {
                debug_assert!(end >= state.durable, "the durable position went backwards");
                state.durable = end;
                state.durable_name_start = start;
            }
            Err(error) => state.poison_reason = Some(format!("a sync failed: {error}")),
        }

        state.is_syncing = false;
        self.synced.notify_all();
    }

    /// Syncs, and then appends an empty record whose header shows that the last commits are
    /// durable. Corruption of those commits is then not mistaken for a torn tail.
    pub fn close(&self) -> Result<()> {
        self.sync()?;
        self.append(std::iter::empty())?;
        let state = self.state.lock();
        state.file.set_len(state.end - state.start).map_err(io_error)
    }

    /// Deletes the files that start before `position`, which are fully flushed to tables. Failed
    /// deletions are retried on the next call.
    pub fn remove_before(&self, position: u64) {
        let removed = list_file_starts(&self.dir).and_then(|starts| {
            let mut flushed = starts.into_iter().filter(|start| *start < position);
            flushed.try_for_each(|start| std::fs::remove_file(path_of(&self.dir, start)))
        });
        if let Err(error) = removed {
            tracing::warn!(
                %error,
                "cannot remove a flushed metadata log file; retrying after the next flush"
            );
        }
    }
}

impl State {
    /// Extends the file with [`ZEROS`], if the coming sync is small and few zeros are left.
    fn preallocate_zeros(&mut self) {
        let is_small = self.end > self.start && self.end - self.durable <= SMALL_SYNC_BYTES;
        if !is_small || self.zeroed_end > self.end + SMALL_SYNC_BYTES {
            return;
        }

        let from = self.zeroed_end.max(self.end);
        // Advance even if the write fails, so that it is not retried on every sync.
        self.zeroed_end = from + ZEROS.len() as u64;
        if let Err(error) = self.file.write_all_at(&ZEROS, from - self.start) {
            tracing::debug!(%error, "cannot preallocate the metadata log; syncs will be slower");
        }
    }
}
