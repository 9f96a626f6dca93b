//! [`AsIsBackend`]: serves blocks from existing files, without writing to them.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{StreamExt, TryStreamExt, iter};
use parking_lot::Mutex;
use tokio::sync::watch;
use uuid::Uuid;

use super::files::Files;
use super::scan::{SCAN_COMPLETE, Scan, is_by_hash, length_of, part_of, path_of};
use crate::backends::backend::{Backend, Capabilities, Layout, ListPage, Presence, Usage};
use crate::backends::check;
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::layout::pack::{BlockLocation, Index};
use crate::backends::settings::PlaceOptions;
use crate::types::{Block, Cid, cid};

/// Files that are asked for at a time.
const CONCURRENCY: usize = 16;

/// So long a listing waits for the survey before it says that there is more to come.
const SCAN_WAIT: Duration = Duration::from_secs(5);

/// A survey that failed is made again after this, or when somebody asks for a listing.
const RESCAN_DELAY: Duration = Duration::from_mins(1);

/// The cursor of a listing that waits for it.
const SCANNING_CURSOR: &str = "survey";

/// How far the survey is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Idle,
    UnderWay,
    /// Under way, and a listing has since asked for a survey that starts after it.
    Outdated,
}

pub(super) struct Location {
    pub(super) files: Arc<dyn Files>,
    pub(super) index: Index,
    pub(super) phase: watch::Sender<Phase>,
    /// Why the last survey failed, and when.
    pub(super) failed: Mutex<Option<(Instant, ErrorKind, String)>>,
}

impl Location {
    /// Why nothing is known: one that failed is not made again at each question.
    fn failure(&self) -> Option<BackendError> {
        let failed = self.failed.lock();
        let (at, kind, message) = failed.as_ref()?;
        (at.elapsed() < RESCAN_DELAY).then(|| BackendError::new(*kind, message.clone()))
    }
}

/// Others' files, as a backend that is read.
pub(crate) struct AsIsBackend {
    pub(super) place: Arc<Location>,
    options: PlaceOptions,
}

/// Where a block is.
enum Candidate {
    File { path: String, len: u64 },
    Section { archive: String, offset: u64, len: u64 },
}

pub(super) fn local(error: &std::io::Error) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("the index of what others put there: {error}"))
}

impl AsIsBackend {
    /// `dir`: where the index is kept.
    ///
    /// # Errors
    /// `Other` when there is no room for an index.
    pub fn new(
        files: Arc<dyn Files>,
        options: PlaceOptions,
        dir: Option<&Path>,
    ) -> Result<Self, BackendError> {
        let hash = cid::sha256(format!("cairn found {}", files.location()).as_bytes());
        let mut place = [0; 16];
        place.copy_from_slice(&hash[..16]);
        let index = Index::open(dir, Uuid::from_bytes(place)).map_err(|error| local(&error))?;
        let phase = watch::Sender::new(Phase::Idle);
        let place = Location { files, index, phase, failed: Mutex::default() };
        Ok(Self { place: Arc::new(place), options })
    }

    fn refuse<T>(&self) -> Result<T, BackendError> {
        let message = format!(
            "{} is read as it is: nothing is written there (`as_is=1` in its URL)",
            self.place.files.location()
        );
        Err(BackendError::new(ErrorKind::ReadOnly, message))
    }

    /// Where a block may be; its file is to be asked.
    fn candidates(&self, id: &Cid) -> Result<Vec<Candidate>, BackendError> {
        let index = &self.place.index;
        let mut found = index.find_all(id).map_err(|error| local(&error))?;
        // A name that is a hash stands for the block of every CID with that hash.
        if let Ok(digest) = id.hash().digest().try_into()
            && cid::v1(cid::RAW, digest) != *id
        {
            let raw = index.find_all(&cid::v1(cid::RAW, digest)).map_err(|error| local(&error))?;
            found.extend(raw.into_iter().filter(|at| is_by_hash(&at.pack)));
        }
        let spot = |at: BlockLocation| {
            let len = u64::from(at.len);
            if let Some((base, archive)) = part_of(&at.pack) {
                return Some(Candidate::Section { archive, offset: base + at.offset, len });
            }
            path_of(&at.pack, id).map(|path| Candidate::File { path, len })
        };
        Ok(found.into_iter().filter_map(spot).collect())
    }

    fn is_scanned(&self) -> bool {
        self.place.index.is_known(SCAN_COMPLETE)
    }

    /// What became of a block that no file has.
    async fn absent(&self) -> Result<Presence, BackendError> {
        if !self.is_scanned() {
            if let Some(error) = self.place.failure() {
                return Err(error);
            }
            Scan::start(&self.place);
            return Ok(Presence::Unknown);
        }
        self.place.files.check().await.map(|()| Presence::Absent)
    }

    async fn presence_of(&self, id: &Cid) -> Result<Presence, BackendError> {
        let files = &self.place.files;
        for spot in self.candidates(id)? {
            let (found, wanted, len) = match &spot {
                Candidate::File { path, len } => (files.length(path).await?, Some(*len), *len),
                Candidate::Section { archive, len, .. } => {
                    (files.length(archive).await?, length_of(&self.place.index, archive), *len)
                }
            };
            if found.is_some() && found == wanted {
                return Ok(Presence::Present(len));
            }
            if found.is_some() {
                // Somebody wrote it anew: it is looked at again, and nothing is said before.
                self.place.index.forget([SCAN_COMPLETE]);
            }
        }
        self.absent().await
    }

    /// Waits for the survey, for a while; false when it goes on.
    async fn ended(&self) -> Result<bool, BackendError> {
        let mut phase = self.place.phase.subscribe();
        let ended = phase.wait_for(|phase| *phase == Phase::Idle);
        if tokio::time::timeout(SCAN_WAIT, ended).await.is_err() {
            return Ok(false);
        }
        self.place.failure().map_or(Ok(true), Err)
    }
}

#[async_trait]
impl Backend for AsIsBackend {
    fn kind(&self) -> &'static str {
        self.place.files.kind()
    }

    fn location(&self) -> String {
        self.place.files.location()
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
            failure_domain: self.options.domain_or(&self.place.files.domain()),
            parallel_puts: CONCURRENCY,
        }
    }

    async fn put(&self, _block: &Block) -> Result<(), BackendError> {
        self.refuse()
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes, BackendError> {
        let files = &self.place.files;
        for spot in self.candidates(cid)? {
            let (path, start, len) = match &spot {
                Candidate::File { path, len } => (path, 0, *len),
                Candidate::Section { archive, offset, len } => (archive, *offset, *len),
            };
            let range = check::range(cid, range.clone(), len)?;
            let range = start + range.start..start + range.end;
            if let Some(data) = files.read(path, range).await? {
                return Ok(data);
            }
        }
        let message = match self.absent().await? {
            Presence::Unknown => {
                let text = format!("{} is being looked through", files.location());
                return Err(BackendError::new(ErrorKind::Unavailable, text));
            }
            _ => format!("no file in {} has block {cid}", files.location()),
        };
        Err(BackendError::new(ErrorKind::NotFound, message))
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>, BackendError> {
        let asked: Vec<_> = cids.iter().map(|id| self.presence_of(id)).collect();
        iter(asked).buffered(CONCURRENCY).try_collect().await
    }

    async fn delete(&self, _cid: &Cid) -> Result<(), BackendError> {
        self.refuse()
    }

    /// In the order of digests. From its start it waits for a new survey: pages are empty
    /// until that ended.
    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage, BackendError> {
        if from.is_none() {
            Scan::refresh(&self.place);
        }
        let from = from.filter(|from| *from != SCANNING_CURSOR);
        if from.is_none() && !self.ended().await? {
            return Ok(ListPage { blocks: Vec::new(), next: Some(SCANNING_CURSOR.to_owned()) });
        }
        let refuse = |text: &str| {
            let message = format!("`{}` is not where a page ends", text.escape_debug());
            BackendError::new(ErrorKind::Invalid, message)
        };
        let after: Option<Cid> =
            from.map(|text| text.parse().map_err(|_| refuse(text))).transpose()?;
        let limit = limit.clamp(1, 10_000);
        let blocks = self.place.index.page(after.as_ref(), limit).map_err(|error| local(&error))?;
        let next = blocks.last().filter(|_| blocks.len() == limit).map(|(id, _)| id.to_string());
        Ok(ListPage { blocks, next })
    }

    async fn put_name(&self, _name: &str, _cid: &Cid) -> Result<(), BackendError> {
        self.refuse()
    }

    async fn names(&self, _prefix: &str) -> Result<Vec<(String, Cid)>, BackendError> {
        self.place.files.check().await.map(|()| Vec::new())
    }

    async fn delete_name(&self, _name: &str) -> Result<(), BackendError> {
        self.refuse()
    }

    async fn usage(&self) -> Result<Usage, BackendError> {
        self.place.files.check().await.map(|()| Usage::default())
    }

    async fn probe(&self) -> Result<(), BackendError> {
        self.place.files.check().await
    }
}
