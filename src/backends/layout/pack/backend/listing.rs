//! Lists a store's packs page by page, and compares them with the index.
//!
//! The first listing of a handle may take minutes, and every call waits for it. It therefore keeps
//! its state outside those calls, and requests each page in a task of its own. A call that is
//! cancelled then loses no work.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::progress::{self, SharedProgress};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::index::Index;
use crate::layout::pack::name::{cursor_before, is_pack};
use crate::layout::pack::store::PackStore;
use crate::pacing;

/// A call does not take over a request that has been silent for this long. That request may be
/// lost, and may be why the previous call has timed out.
const MAX_SILENCE: Duration = Duration::from_secs(5);

/// The part of the store's listing that a refresh reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::layout::pack) enum Refresh {
    /// Only the packs that are about as new as the newest indexed one, or newer.
    RecentPacks,
    /// Every pack, which also shows the indexed packs that no longer exist.
    AllPacks,
}

/// The names and lengths of consecutive packs.
type Page = Vec<(String, u64)>;

/// The request for one page, which runs until this is dropped.
struct PageRequest {
    task: JoinHandle<Option<Result<Page>>>,
    started_at: Instant,
    progress: Arc<SharedProgress>,
}

impl PageRequest {
    fn spawn(store: &Arc<dyn PackStore>, after: &str) -> Self {
        let store = Arc::clone(store);
        let after = after.to_owned();
        let progress = Arc::<SharedProgress>::default();
        let list = async move { store.list(&after, store.page()).await };
        // The calls that wait have the deadlines. This watch only records the progress.
        let watched = progress::unless_stalled(Duration::MAX, Some(Arc::clone(&progress)), list);
        let task = tokio::spawn(pacing::inherit_in_task(progress::inherit_in_task(watched)));
        Self { task, started_at: Instant::now(), progress }
    }

    fn is_stalled(&self) -> bool {
        let silence = self.progress.latest().unwrap_or(self.started_at).elapsed();
        !self.task.is_finished() && silence >= MAX_SILENCE
    }
}

impl Drop for PageRequest {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A listing in progress, and its differences from the index so far.
pub(in crate::layout::pack) struct PackListing {
    pub scope: Refresh,
    /// The listed packs that are not indexed, with their lengths, sorted by name. The index takes
    /// over these names, of which there may be a million.
    pub unknown: Vec<(Arc<str>, u64)>,
    /// The indexed packs that a full listing omits, or shows with another length.
    pub unconfirmed: BTreeSet<String>,
    /// The last name of the previous page.
    cursor: Option<String>,
    is_complete: bool,
    outlasts_callers: bool,
    request: Option<PageRequest>,
}

impl PackListing {
    pub fn new(scope: Refresh) -> Self {
        Self {
            scope,
            unknown: Vec::new(),
            unconfirmed: BTreeSet::new(),
            cursor: None,
            is_complete: false,
            outlasts_callers: false,
            request: None,
        }
    }

    /// Returns the listing with which a handle loads its index.
    pub fn first() -> Self {
        Self { outlasts_callers: true, ..Self::new(Refresh::AllPacks) }
    }

    /// Reads the remaining pages.
    pub async fn complete(&mut self, store: &Arc<dyn PackStore>, index: &Index) -> Result<()> {
        let start = match self.scope {
            Refresh::AllPacks => String::new(),
            Refresh::RecentPacks => {
                index.newest().as_deref().map(cursor_before).unwrap_or_default()
            }
        };

        while !self.is_complete {
            let after = self.cursor.clone().unwrap_or_else(|| start.clone());
            let page = self.page_after(store, &after).await?;
            progress::report();

            self.is_complete = page.len() < store.page();
            if self.scope == Refresh::AllPacks {
                self.unconfirmed.extend(index.unconfirmed(&after, &page, self.is_complete));
            }
            self.cursor = page.last().map(|(name, _)| name.clone());
            let unknown =
                page.into_iter().filter(|(name, _)| is_pack(name) && !index.is_known(name));
            self.unknown.extend(unknown.map(|(name, len)| (name.into(), len)));
        }

        self.unknown.sort_unstable();
        Ok(())
    }

    async fn page_after(&mut self, store: &Arc<dyn PackStore>, after: &str) -> Result<Page> {
        if !self.outlasts_callers {
            return store.list(after, store.page()).await;
        }

        self.request.take_if(|request| request.is_stalled());
        let request = self.request.get_or_insert_with(|| PageRequest::spawn(store, after));
        let joined = (&mut request.task).await;
        self.request = None;

        joined.ok().flatten().unwrap_or_else(|| {
            let message = format!("the listing of {} was interrupted; retrying", store.location());
            Err(BackendError::new(ErrorKind::Other, message))
        })
    }
}
