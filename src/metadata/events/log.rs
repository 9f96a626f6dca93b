//! The event log, which is a volume's audit trail.
//!
//! A new event is a row in the metadata engine. Once there are many rows, or the oldest is a day
//! old, they are sealed into an immutable Parquet file. Retention deletes whole files, oldest
//! first. A query reads both the rows and the files, and pages through them by event number.

use std::collections::{HashMap, VecDeque};
use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::if_exists;
use cairnfs_base::types::Timestamp;
use parking_lot::Mutex;

use super::file::{self, EventFile, Summary};
use super::query::{EventPage, EventQuery, NumberedEvent, PageBuilder};
use crate::engine::scan::continue_if;
use crate::error::{MetadataError, Result};
use crate::open::Namespace;

/// Number of unsealed events that triggers sealing. A trade-off: every full checkpoint of the
/// metadata repeats all unsealed rows, while each file costs an object and a name on every backend.
const SEAL_THRESHOLD_ROWS: u64 = 8192;
/// Maximum number of events per file.
const MAX_EVENTS_PER_FILE: usize = 65_536;
/// Age at which events are sealed regardless of their number.
const SEAL_AGE: Duration = Duration::from_hours(24);

/// Retention limits for sealed events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// Maximum age in days.
    pub days: u64,
    /// Maximum total size of the sealed files. The oldest are deleted first.
    pub bytes: u64,
}

/// A volume's event log, consisting of unsealed rows in the engine and sealed files.
///
/// No other lock is taken and no file I/O is done while `files` is held. `sealing` is held for a
/// whole seal operation.
pub struct EventLog {
    dir: PathBuf,
    /// The metadata of the volume, which holds the unsealed rows.
    namespace: Arc<Namespace>,
    files: Mutex<Files>,
    sealing: Mutex<()>,
}

/// The unsealed events that match a query.
struct UnsealedMatches {
    events: Vec<NumberedEvent>,
    /// The number after the last unsealed event, whether that matches or not.
    end: u64,
}

/// The sealed files of the log.
#[derive(Default)]
struct Files {
    /// Oldest first.
    sealed: Vec<EventFile>,
    /// Cached summaries, keyed by first event number.
    summaries: HashMap<u64, Arc<Summary>>,
}

impl EventLog {
    /// Opens the log in `dir`, creating the directory if needed. Cleans up after a seal that a
    /// crash interrupted.
    ///
    /// # Errors
    /// Fails with `Io` or `Storage`.
    pub fn open(dir: &Path, namespace: Arc<Namespace>) -> Result<Self> {
        fs::create_dir_all(dir)?;
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|ending| ending == "tmp") {
                fs::remove_file(path)?;
            }
        }

        let sealed = file::list(dir)?;
        // A crash may have left the rows of events that are already in a file. Delete them.
        if let Some(newest) = sealed.last() {
            namespace.events_sealed(newest.last.saturating_add(1))?;
        }

        let files = Mutex::new(Files { sealed, summaries: HashMap::new() });
        Ok(Self { dir: dir.to_owned(), namespace, files, sealing: Mutex::new(()) })
    }

    /// Returns the directory of the sealed files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the sealed files, oldest first.
    #[must_use]
    pub fn files(&self) -> Vec<EventFile> {
        self.files.lock().sealed.clone()
    }

    /// Seals the unsealed events if they are numerous or old enough. Returns whether a file was
    /// written.
    ///
    /// # Errors
    /// Same as [`EventLog::seal`].
    pub fn seal_if_due(&self, now: Timestamp) -> Result<bool> {
        if self.is_seal_due(now)? { self.seal() } else { Ok(false) }
    }

    fn is_seal_due(&self, now: Timestamp) -> Result<bool> {
        let numbers = self.namespace.event_numbers();
        if self.namespace.event_rows() >= SEAL_THRESHOLD_ROWS {
            return Ok(true);
        }
        if numbers.is_empty() {
            return Ok(false);
        }

        let mut oldest = None;
        self.namespace.visit_events(numbers.start, &mut |_, event| {
            oldest = Some(event.at);
            ControlFlow::Break(())
        })?;
        Ok(oldest.is_some_and(|time| is_older(time, now, SEAL_AGE)))
    }

    /// Moves unsealed events into a new file, or returns false if there are none. Events appended
    /// in the meantime are left for the next file.
    ///
    /// # Errors
    /// Fails with `Io`, `Checkpoint` or `Storage`. No event is lost in that case.
    pub fn seal(&self) -> Result<bool> {
        let _sealing = self.sealing.lock();
        let mut events = Vec::new();
        self.namespace.visit_events(
            self.namespace.event_numbers().start,
            &mut |number, event| {
                events.push(NumberedEvent { number, event });
                continue_if(events.len() < MAX_EVENTS_PER_FILE)
            },
        )?;

        let Some(sealed) = file::write(&self.dir, &events)? else { return Ok(false) };
        let end = sealed.last.saturating_add(1);
        self.files.lock().sealed.push(sealed);
        self.namespace.events_sealed(end)?;
        Ok(true)
    }

    /// Deletes the oldest files until the retention limits are met, and returns the number deleted.
    /// The newest file is always kept.
    ///
    /// # Errors
    /// Fails with `Io`.
    pub fn retain(&self, keep: Retention, now: Timestamp) -> Result<usize> {
        let age =
            Duration::from_hours(24).saturating_mul(u32::try_from(keep.days).unwrap_or(u32::MAX));
        let files = self.files();
        let mut bytes: u64 = files.iter().map(|file| file.bytes).sum();
        let mut removed = 0;
        for file in files.iter().take(files.len().saturating_sub(1)) {
            // An unreadable file has no known age, so only the size limit removes it.
            let is_expired =
                self.summary(file).is_ok_and(|summary| is_older(summary.latest, now, age));
            if !is_expired && bytes <= keep.bytes {
                break;
            }

            if_exists(fs::remove_file(self.dir.join(file.name())))?;
            bytes -= file.bytes;
            removed += 1;

            let mut files = self.files.lock();
            files.sealed.retain(|kept| kept.first != file.first);
            files.summaries.remove(&file.first);
        }

        Ok(removed)
    }

    /// Returns the summary from a file's footer, which is cached after the first read.
    fn summary(&self, file: &EventFile) -> Result<Arc<Summary>> {
        if let Some(cached) = self.files.lock().summaries.get(&file.first) {
            return Ok(Arc::clone(cached));
        }
        let summary = Arc::new(file::read_summary(&self.dir.join(file.name()))?);
        self.files.lock().summaries.insert(file.first, Arc::clone(&summary));
        Ok(summary)
    }

    /// Returns one page of events. Reads the unsealed rows and as many files as needed, skipping
    /// files whose summary rules out a match. Corrupt files are skipped with a logged warning.
    ///
    /// # Errors
    /// Fails with `Storage` or `Io`.
    pub fn query(&self, query: &EventQuery) -> Result<EventPage> {
        // Read the rows before listing the files, so that a concurrently sealed event is not
        // missed.
        let UnsealedMatches { events: mut rows, end } = self.query_unsealed(query)?;
        let files = self.files();
        // An event that was sealed in between is in both, so drop its row.
        if let Some(newest) = files.last() {
            rows.retain(|row| row.number > newest.last);
        }

        let mut page = PageBuilder::new(query);
        let candidates =
            files.iter().filter(|file| query.after.is_none_or(|after| file.last > after));
        if query.after.is_some() {
            // Page forward from the cursor: the files are older than the rows.
            for file in candidates {
                if page.more {
                    break;
                }
                page.add(self.read_file(file, query)?);
            }
            page.add(rows);
        } else {
            // Page backward from the newest event.
            page.add(rows);
            for file in candidates.rev() {
                if page.more {
                    break;
                }
                if page.is_full() {
                    page.more = true;
                    break;
                }
                page.add(self.read_file(file, query)?);
            }
        }

        // When paging forward, a page that has left events out resumes after its last one.
        // Otherwise the cursor skips all that was examined.
        let last_examined = end.checked_sub(1).max(query.after).unwrap_or(0);
        let more = page.more;
        let events: Vec<NumberedEvent> = page.events.into();
        let next = match events.last() {
            Some(last) if more && query.after.is_some() => last.number,
            _ => last_examined,
        };
        Ok(EventPage { events, next, more })
    }

    /// Returns the events in `file` that match `query`. A file that was deleted, is corrupt or has
    /// a newer format yields none.
    fn read_file(&self, file: &EventFile, query: &EventQuery) -> Result<Vec<NumberedEvent>> {
        let path = self.dir.join(file.name());
        let matches = self.summary(file).and_then(|summary| {
            if summary.may_match(query) { file::read(&path, query) } else { Ok(Vec::new()) }
        });
        match matches {
            Ok(events) => Ok(events),
            // Retention deleted the file concurrently.
            Err(MetadataError::Io(error)) if error.kind() == std::io::ErrorKind::NotFound => {
                Ok(Vec::new())
            }
            Err(error @ (MetadataError::Checkpoint(_) | MetadataError::TooNew { .. })) => {
                tracing::warn!(%error, "cannot read an event file; skipping it");
                Ok(Vec::new())
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the matching unsealed events, at most one more than the page limit.
    fn query_unsealed(&self, query: &EventQuery) -> Result<UnsealedMatches> {
        let numbers = self.namespace.event_numbers();
        let max_rows = query.limit() + 1;
        let mut matches = VecDeque::new();
        let start = query.after.map_or(numbers.start, |after| after.saturating_add(1));
        let forward = query.after.is_some();

        let mut end = numbers.end;
        self.namespace.visit_events(start, &mut |number, event| {
            end = end.max(number.saturating_add(1));
            if !query.wants(&event) {
                return ControlFlow::Continue(());
            }
            // Paging forward keeps the first matches, and paging backward the last ones.
            if matches.len() == max_rows {
                if forward {
                    return ControlFlow::Break(());
                }
                matches.pop_front();
            }

            matches.push_back(NumberedEvent { number, event });
            ControlFlow::Continue(())
        })?;
        Ok(UnsealedMatches { events: matches.into(), end })
    }
}

fn is_older(time: Timestamp, now: Timestamp, age: Duration) -> bool {
    let nanos = i64::try_from(age.as_nanos()).unwrap_or(i64::MAX);
    now.as_nanos().saturating_sub(time.as_nanos()) > nanos
}
