//! The pack store of an SFTP backend. New packs are written only if they are compressed or
//! encrypted.
//!
//! SFTP has no locks, so the head is updated by a non-atomic compare and rename. Like an object
//! store without conditional writes, this relies on fencing through names.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use super::connection::Connection;
use super::error::Failure;
use super::folder::Folder;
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
    fn folder(&self) -> Folder<'_> {
        Folder { remote: &self.0, name: FOLDER }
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
        self.folder().put(name, &bytes).await
    }

    async fn read(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>, BackendError> {
        self.folder().read(name, range, LENGTH_MAX).await
    }

    async fn length(&self, name: &str) -> Result<Option<u64>, BackendError> {
        let path = &self.folder().path(name);
        let lstat = |link: Arc<Connection>| async move { link.lstat(path).await };
        match self.0.links.on(lstat).await {
            Ok(Some(found)) if found.file_type().is_file() => Ok(found.size),
            Ok(_) => self.0.check().await.map(|()| None),
            Err(failure) => Err(self.fail("look at", name, failure)),
        }
    }

    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>, BackendError> {
        let files = self.folder().list().await?.into_iter();
        Ok(files.filter(|(name, _)| name.as_str() > after && is_pack(name)).take(limit).collect())
    }

    async fn delete(&self, names: &[String]) -> Result<(), BackendError> {
        self.folder().delete(names).await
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
