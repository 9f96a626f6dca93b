//! An open bucket prefix, identified by its marker.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::TryStreamExt;
use opendal::Operator;
use opendal::options::{ListOptions, WriteOptions};
use uuid::Uuid;

use super::error::{explain, status_of};
use super::listing::PausedListings;
use super::names::NameCache;
use super::store::Store;
use crate::backends::backend::ListPage;
use crate::backends::capacity::{Counted, Counter};
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::marker::{MARKER, Marker};
use crate::types::{Cid, printable};

/// Key of the object that a health probe writes.
const PROBE: &str = "tmp/probe";

/// Returns the ID in the backend's marker. With `create`, writes a new marker if there is none.
pub(crate) async fn open_or_create(store: &Store, create: bool) -> Result<Uuid, BackendError> {
    let (operator, location) = (&store.small, store.about.location.as_str());
    if let Some(id) = marker(operator, location).await? {
        return Ok(id);
    }
    if !create {
        let message = format!(
            "{location} has no {MARKER}: check the {}, or create a new backend there with `cairn \
             backend add`",
            store.about.container
        );
        return Err(BackendError::new(ErrorKind::Unavailable, message));
    }
    reject_foreign_objects(operator, location).await?;
    let text = Marker::new().encode()?;
    let if_new = WriteOptions { if_not_exists: true, ..WriteOptions::default() };
    let written = match operator.write_options(MARKER, text.clone(), if_new).await {
        // Without conditional writes the last writer wins. The marker is read back below.
        Err(error) if !store.conditional || matches!(status_of(&error), Some(400 | 405 | 501)) => {
            operator.write(MARKER, text).await.map(drop)
        }
        other => other.map(drop),
    };
    match written {
        // On a conflict, another process created the marker first. Both then use its ID.
        Err(error) if !matches!(status_of(&error), Some(409 | 412)) => {
            Err(explain(location, "create a backend in", error))
        }
        _ => marker(operator, location).await?.ok_or_else(|| {
            let message = format!("{location} does not return the {MARKER} that was just written");
            BackendError::new(ErrorKind::Unavailable, message)
        }),
    }
}

/// Fails if the prefix holds unrelated objects, so that a bucket in other use is never adopted as a
/// backend.
async fn reject_foreign_objects(operator: &Operator, location: &str) -> Result<(), BackendError> {
    let fail = |error| explain(location, "list", error);
    let options = ListOptions { limit: Some(10), recursive: true, ..ListOptions::default() };
    let mut lister = operator.lister_options("", options).await.map_err(fail)?;
    while let Some(entry) = lister.try_next().await.map_err(fail)? {
        let path = entry.path();
        if path.is_empty() || path == "/" {
            continue;
        }
        // These remain after an interrupted initialization or after the marker was deleted.
        if ["blocks/", "journal/", "names/", "tmp/"].iter().any(|ours| path.starts_with(ours)) {
            return Ok(());
        }
        let message = format!(
            "{location} is not a backend and not empty (it contains `{}`): choose an unused \
             prefix",
            printable(path)
        );
        return Err(BackendError::new(ErrorKind::Invalid, message));
    }
    Ok(())
}

/// Returns the ID in the marker, or `None` if there is no marker.
async fn marker(operator: &Operator, location: &str) -> Result<Option<Uuid>, BackendError> {
    match operator.read(MARKER).await {
        Ok(bytes) => Marker::decode(&bytes.to_vec(), location).map(|marker| Some(marker.id)),
        Err(error) if error.kind() == opendal::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(explain(location, "read the marker of", error)),
    }
}

impl Bucket {
    /// Fails unless the marker still has the ID that was read at open. This prevents reporting
    /// blocks as missing from a bucket that was deleted, emptied or recreated. Costs one small
    /// read.
    pub(crate) async fn check(&self) -> Result<(), BackendError> {
        let location = &self.store.about.location;
        let message = match marker(&self.store.small, location).await? {
            Some(id) if id == self.id => return Ok(()),
            Some(_) => format!("{location} is not the backend that was opened: was it recreated?"),
            None => format!("{location} has lost its {MARKER}: was it emptied?"),
        };
        Err(BackendError::new(ErrorKind::Unavailable, message))
    }

    /// Writes a small probe object to check that the store accepts writes.
    pub(crate) async fn try_write(&self) -> Result<(), BackendError> {
        let written = self.store.small.write(PROBE, "probe\n").await;
        written.map(drop).map_err(|error| self.fail("write in", error))
    }
}

/// An open backend in an object store.
pub(super) struct Bucket {
    pub(super) store: Store,
    /// The ID in the marker. Two URLs for the same backend yield the same ID.
    pub(super) id: Uuid,
    pub(super) conditional: AtomicBool,
    pub(super) known: NameCache,
    pub(super) paused: PausedListings,
    pub(super) counter: Counter,
}

impl Counted for Bucket {
    fn counter(&self) -> &Counter {
        &self.counter
    }

    fn at(&self) -> &str {
        &self.store.about.location
    }

    fn key(cid: &Cid) -> String {
        super::keys::key_of_cid(cid)
    }

    async fn page(&self, from: Option<&str>, limit: usize) -> Result<ListPage, BackendError> {
        self.list(from, limit).await
    }

    async fn length_of(&self, cid: &Cid) -> Result<Option<u64>, BackendError> {
        let found = self.length(&super::keys::key_of_cid(cid)).await;
        found.map_err(|error| self.fail("check for blocks in", error))
    }
}

impl Bucket {
    /// Returns whether writes use preconditions.
    pub(super) fn is_conditional(&self) -> bool {
        self.conditional.load(Ordering::Relaxed)
    }

    /// Disables conditional writes after the store rejected one as unsupported. From then on, the
    /// last writer wins.
    pub(super) fn without_conditions(&self) {
        if self.conditional.swap(false, Ordering::Relaxed) {
            let endpoint = &self.store.about.location;
            tracing::warn!(endpoint, "conditional writes are not supported; set conditional=0");
        }
    }

    /// Returns the total and free space in bytes, if the store reports them (`WebDAV` only).
    pub(super) async fn room(&self) -> Result<(Option<u64>, Option<u64>), BackendError> {
        let Some(dav) = &self.store.dav else { return Ok((None, None)) };
        let reported = dav.room(self.store.small.context()).await;
        let (used, free) = reported.map_err(|error| self.fail("query the free space of", error))?;
        Ok((used.zip(free).map(|(used, free)| used.saturating_add(free)), free))
    }

    pub(super) fn fail(&self, action: &str, error: opendal::Error) -> BackendError {
        super::error::explain(&self.store.about.location, action, error)
    }

    pub(super) fn fail_to_write(&self, what: &str, error: opendal::Error) -> BackendError {
        super::error::of_write(self.fail(&format!("write {what} in"), error))
    }
}
