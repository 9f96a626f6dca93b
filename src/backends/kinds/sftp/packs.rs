//! The pack store of an SFTP backend, used to read and garbage-collect existing packs.
//!
//! SFTP has no locks, so the head is updated by a non-atomic compare and rename. Like an object
//! store without conditional writes, this relies on fencing through names.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use super::connection::Connection;
use super::error::Failure;
use super::root::RemoteDir;
use crate::backends::capacity::refuse_beyond_capacity;
use crate::backends::error::BackendError;
use crate::backends::layout::pack::{HeadState, PackStore, Tag, is_pack};

const FOLDER: &str = "packs";
const HEAD: &str = "head";
/// Maximum pack size. Offsets within a pack are 32 bits wide.
const LENGTH_MAX: u64 = 4 << 30;

/// A [`PackStore`] on the `packs` directory of a backend.
pub(crate) struct Packs(pub(super) Arc<RemoteDir>);

impl Packs {
    fn path(&self, name: &str) -> String {
        self.0.path(&format!("{FOLDER}/{name}"))
    }

    fn fail(&self, action: &str, name: &str, failure: Failure) -> BackendError {
        self.0.fail(&format!("{action} {FOLDER}/{name} in"), failure)
    }
}

#[async_trait]
impl PackStore for Packs {
    fn location(&self) -> String {
        format!("{}/{FOLDER}", self.0.at)
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), BackendError> {
        let (remote, data) = (&self.0, &bytes);
        let put = |link: Arc<Connection>| async move {
            let file = link.write(&remote.path("tmp"), data).await?;
            remote.publish(&link, file, FOLDER, name).await?;
            remote.sync(&link, FOLDER).await
        };
        match remote.links.on(put).await {
            Ok(()) => Ok(()),
            Err(failure) => {
                let action = format!("write {FOLDER}/{name} in");
                Err(remote.explain_write(&action, failure, bytes.len() as u64).await)
            }
        }
    }

    async fn read(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>, BackendError> {
        let (path, requested) = (&self.path(name), &range);
        let read = |link: Arc<Connection>| async move {
            link.read(path, requested.clone(), LENGTH_MAX).await
        };
        match self.0.links.on(read).await {
            Ok(Some((bytes, _))) => Ok(Some(bytes)),
            // Report the pack as missing only if the backend itself is still available.
            Ok(None) => self.0.check().await.map(|()| None),
            Err(failure) => Err(self.fail("read", name, failure)),
        }
    }

    async fn length(&self, name: &str) -> Result<Option<u64>, BackendError> {
        let path = &self.path(name);
        let lstat = |link: Arc<Connection>| async move { link.lstat(path).await };
        match self.0.links.on(lstat).await {
            Ok(Some(found)) if found.file_type().is_file() => Ok(found.size),
            Ok(_) => self.0.check().await.map(|()| None),
            Err(failure) => Err(self.fail("look at", name, failure)),
        }
    }

    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>, BackendError> {
        let path = &self.0.path(FOLDER);
        let found = self.0.links.on(|link| async move { link.entries(path).await }).await;
        let found = found.map_err(|failure| self.0.fail("list the packs of", failure))?;
        self.0.check().await?;
        let packs = found.unwrap_or_default().into_iter();
        let packs = packs.filter(|(name, _)| name.as_str() > after && is_pack(name));
        let packs = packs.filter(|(_, found)| found.file_type().is_file());
        Ok(packs.filter_map(|(name, found)| Some((name, found.size?))).take(limit).collect())
    }

    async fn delete(&self, names: &[String]) -> Result<(), BackendError> {
        if names.is_empty() {
            return Ok(());
        }
        self.0.check().await?;
        let (paths, folder) = (&names.iter().map(|name| self.path(name)), &self.0.path(FOLDER));
        let remove = |link: Arc<Connection>| async move {
            for path in paths.clone() {
                link.remove(&path).await?;
            }
            link.sync_dir(folder).await
        };
        let removed = self.0.links.on(remove).await;
        removed.map_err(|failure| self.0.fail("remove packs from", failure))
    }

    async fn head(&self, known: Option<&Tag>) -> Result<HeadState, BackendError> {
        Ok(HeadState::of(self.read(HEAD, None).await?, known))
    }

    async fn swap(&self, before: Option<&Tag>, head: Bytes) -> Result<bool, BackendError> {
        if self.read(HEAD, None).await?.map(|bytes| Tag::of(&bytes)).as_ref() != before {
            return Ok(false);
        }
        self.put(HEAD, head).await.map(|()| true)
    }

    fn hold(&self, bytes: u64) {
        self.0.counter.hold(bytes);
    }

    async fn refuse_beyond_capacity(&self, more: u64) -> Result<(), BackendError> {
        refuse_beyond_capacity(&self.0, more).await
    }
}
