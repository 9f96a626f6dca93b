//! [`AsIsBackend`]: serves blocks from existing files, without writing to them.
//!
//! The files are block files or CAR archives that other tools have written. A background scan
//! (`scan`) records where each block is. Until the first scan completes, a block that is not in the
//! index is reported as unknown instead of absent.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid};
use futures_util::stream::{StreamExt, TryStreamExt, iter};
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use super::files::Files;
use super::scan::{
    ArchivePart, SCAN_COMPLETE, Scan, block_file_path, indexed_archive_len, is_named_by_multihash,
    parse_archive_part,
};
use crate::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::{BlockLocation, Index};
use crate::settings::PlaceOptions;

/// Maximum number of concurrent file requests.
const CONCURRENCY: usize = 16;

/// Maximum number of blocks in a listing page, regardless of the requested limit.
const PAGE_MAX: usize = 10_000;

/// The time for which `list` waits for a scan before returning an empty page with a cursor.
const SCAN_WAIT: Duration = Duration::from_secs(5);

/// Delay before a failed scan is retried. A new listing retries immediately.
const RESCAN_DELAY: Duration = Duration::from_mins(1);

/// Cursor returned while a listing waits for the scan.
const SCANNING_CURSOR: &str = "survey";

/// State of the background scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Idle,
    Running,
    /// A scan is running, and a listing has since requested another one to follow it.
    Outdated,
}

/// The files of the backend and their index, which the backend shares with its background scan.
pub(super) struct Source {
    pub(super) files: Arc<dyn Files>,
    pub(super) index: Index,
    pub(super) phase: watch::Sender<Phase>,
    /// The error of the last scan, if it failed.
    pub(super) last_failure: Mutex<Option<ScanFailure>>,
}

/// The error with which a scan ended.
pub(super) struct ScanFailure {
    pub failed_at: Instant,
    pub kind: ErrorKind,
    pub message: String,
}

impl Source {
    /// Returns the error of a recently failed scan, so that not every request triggers another
    /// scan.
    fn recent_failure(&self) -> Option<BackendError> {
        let last_failure = self.last_failure.lock();
        let failure = last_failure.as_ref()?;
        let is_recent = failure.failed_at.elapsed() < RESCAN_DELAY;
        is_recent.then(|| BackendError::new(failure.kind, failure.message.clone()))
    }
}

/// A read-only backend over files written by other tools.
pub(crate) struct AsIsBackend {
    pub(super) source: Arc<Source>,
    options: PlaceOptions,
}

/// A location where the index expects a block.
enum Candidate {
    /// A file that holds only this block.
    File { path: String, len: u64 },
    /// A section of a CAR archive.
    Section { archive: String, offset: u64, len: u64 },
}

impl Candidate {
    /// Returns the path of the file that holds the block.
    fn path(&self) -> &str {
        match self {
            Self::File { path, .. } | Self::Section { archive: path, .. } => path,
        }
    }

    /// Returns the offset of the block's data in that file.
    fn offset(&self) -> u64 {
        match self {
            Self::File { .. } => 0,
            Self::Section { offset, .. } => *offset,
        }
    }

    fn block_len(&self) -> u64 {
        match self {
            Self::File { len, .. } | Self::Section { len, .. } => *len,
        }
    }
}

pub(super) fn index_error(error: &std::io::Error) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("as_is index: {error}"))
}

impl AsIsBackend {
    /// Creates the backend, keeping its index in `dir`.
    ///
    /// # Errors
    /// `Other` if the index cannot be created.
    pub fn new(files: Arc<dyn Files>, options: PlaceOptions, dir: Option<&Path>) -> Result<Self> {
        // The ID is derived from the location, so that the next open finds the saved index.
        let hash = cid::sha256(format!("cairn found {}", files.location()).as_bytes());
        let mut index_id = [0; 16];
        index_id.copy_from_slice(&hash[..16]);
        let index =
            Index::open(dir, Uuid::from_bytes(index_id)).map_err(|error| index_error(&error))?;
        let phase = watch::Sender::new(Phase::Idle);
        let source = Source { files, index, phase, last_failure: Mutex::default() };
        Ok(Self { source: Arc::new(source), options })
    }

    fn refuse_write<T>(&self) -> Result<T> {
        let message =
            format!("{} is read-only: its URL has `as_is=1`", self.source.files.location());
        Err(BackendError::new(ErrorKind::ReadOnly, message))
    }

    /// Returns the indexed locations of a block. The caller must check that the file still exists.
    fn candidates(&self, id: &Cid) -> Result<Vec<Candidate>> {
        let index = &self.source.index;
        let mut locations = index.find_all(id).map_err(|error| index_error(&error))?;

        // A file named by multihash is indexed under the raw CID, but matches every CID with that
        // hash.
        if let Ok(digest) = id.hash().digest().try_into()
            && cid::v1(cid::RAW, digest) != *id
        {
            let raw_locations =
                index.find_all(&cid::v1(cid::RAW, digest)).map_err(|error| index_error(&error))?;
            locations.extend(
                raw_locations.into_iter().filter(|location| is_named_by_multihash(&location.pack)),
            );
        }

        let candidate_at = |location: BlockLocation| {
            let len = u64::from(location.len);
            if let Some(ArchivePart { base, archive }) = parse_archive_part(&location.pack) {
                return Some(Candidate::Section { archive, offset: base + location.offset, len });
            }
            block_file_path(&location.pack, id).map(|path| Candidate::File { path, len })
        };
        Ok(locations.into_iter().filter_map(candidate_at).collect())
    }

    fn is_scanned(&self) -> bool {
        self.source.index.is_known(SCAN_COMPLETE)
    }

    /// Returns the presence of a block that was not found: `Unknown` until a scan has completed,
    /// then `Absent`. Starts the scan if none has completed, unless one has failed recently.
    async fn presence_if_not_found(&self) -> Result<Presence> {
        if !self.is_scanned() {
            if let Some(error) = self.source.recent_failure() {
                return Err(error);
            }
            Scan::start(&self.source);
            return Ok(Presence::Unknown);
        }
        self.source.files.check().await.map(|()| Presence::Absent)
    }

    /// Checks that a file which holds the block still has the length that was indexed.
    async fn presence_of(&self, id: &Cid) -> Result<Presence> {
        let files = &self.source.files;
        for candidate in self.candidates(id)? {
            let Some(actual_len) = files.length(candidate.path()).await? else { continue };
            let indexed_len = match &candidate {
                Candidate::File { len, .. } => Some(*len),
                Candidate::Section { archive, .. } => {
                    indexed_archive_len(&self.source.index, archive)
                }
            };
            if indexed_len == Some(actual_len) {
                return Ok(Presence::Present(candidate.block_len()));
            }

            // The file was rewritten. Report `Unknown` until it has been rescanned.
            self.source.index.forget([SCAN_COMPLETE]);
        }

        self.presence_if_not_found().await
    }

    /// Waits up to [`SCAN_WAIT`] for the scan. Returns `false` if it is still running.
    async fn wait_for_scan(&self) -> Result<bool> {
        let mut phase = self.source.phase.subscribe();
        let idle = phase.wait_for(|phase| *phase == Phase::Idle);
        if tokio::time::timeout(SCAN_WAIT, idle).await.is_err() {
            return Ok(false);
        }
        match self.source.recent_failure() {
            Some(error) => Err(error),
            None => Ok(true),
        }
    }
}

#[async_trait]
impl Backend for AsIsBackend {
    fn kind(&self) -> &'static str {
        self.source.files.kind()
    }

    fn location(&self) -> String {
        self.source.files.location()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            layout: Layout::Blocks,
            range_reads: true,
            list: true,
            delete: false,
            verifies: false,
            durable: true,
            read_only: true,
            failure_domain: self.options.domain_or(&self.source.files.domain()),
            parallel_puts: CONCURRENCY,
        }
    }

    async fn put(&self, _block: &Block) -> Result<()> {
        self.refuse_write()
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        let files = &self.source.files;
        // The first read starts the scan. Failing at once would mark the backend as down.
        if !self.is_scanned() && self.candidates(cid)?.is_empty() {
            self.presence_if_not_found().await?;
            self.wait_for_scan().await?;
        }

        for candidate in self.candidates(cid)? {
            let in_block = check::range(cid, range.clone(), candidate.block_len())?;
            let in_file = candidate.offset() + in_block.start..candidate.offset() + in_block.end;
            if let Some(data) = files.read(candidate.path(), in_file).await? {
                return Ok(data);
            }
        }

        if self.presence_if_not_found().await? == Presence::Unknown {
            let message = format!("{} is being scanned", files.location());
            return Err(BackendError::new(ErrorKind::Unavailable, message));
        }
        let message = format!("no file in {} has block {cid}", files.location());
        Err(BackendError::new(ErrorKind::NotFound, message))
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let requests: Vec<_> = cids.iter().map(|id| self.presence_of(id)).collect();
        iter(requests).buffered(CONCURRENCY).try_collect().await
    }

    async fn delete(&self, _cid: &Cid) -> Result<()> {
        self.refuse_write()
    }

    /// Lists blocks in digest order. A new listing triggers a scan and returns empty pages until it
    /// finishes.
    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        if from.is_none() {
            Scan::refresh(&self.source);
        }

        let from = from.filter(|from| *from != SCANNING_CURSOR);
        if from.is_none() && !self.wait_for_scan().await? {
            return Ok(ListPage { blocks: Vec::new(), next: Some(SCANNING_CURSOR.to_owned()) });
        }

        let after: Option<Cid> = match from {
            Some(text) => Some(text.parse().map_err(|_| check::invalid_cursor(text))?),
            None => None,
        };
        let limit = limit.clamp(1, PAGE_MAX);
        let blocks =
            self.source.index.page(after.as_ref(), limit).map_err(|error| index_error(&error))?;
        let is_full = blocks.len() == limit;
        let next = if is_full { blocks.last().map(|(id, _)| id.to_string()) } else { None };
        Ok(ListPage { blocks, next })
    }

    async fn put_name(&self, _name: &str, _cid: &Cid) -> Result<()> {
        self.refuse_write()
    }

    async fn names(&self, _prefix: &str) -> Result<Vec<(String, Cid)>> {
        self.source.files.check().await.map(|()| Vec::new())
    }

    async fn delete_name(&self, _name: &str) -> Result<()> {
        self.refuse_write()
    }

    async fn usage(&self) -> Result<Usage> {
        self.source.files.check().await.map(|()| Usage::default())
    }

    async fn probe(&self) -> Result<()> {
        self.source.files.check().await
    }
}
