//! Reads the existing objects under a prefix for the `as_is` layout, which serves ordinary objects
//! as blocks without copying or changing them.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use opendal::options::{ListOptions, ReadOptions};

use super::error::http_status::RANGE_NOT_SATISFIABLE;
use super::error::{explain, status_of};
use super::store::Store;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::client;
use crate::layout::as_is::{FileVisitor, Files};

/// Read-only access to objects under a prefix that Cairn does not manage.
pub(crate) struct Objects {
    store: Store,
}

impl Objects {
    /// Opens the prefix and checks that it contains at least one object. Blocks the calling thread
    /// until about `deadline`.
    ///
    /// # Errors
    /// Returns `Unavailable` if the prefix is empty. Other errors are mapped from the store's
    /// response.
    pub fn open(
        make_store: impl Fn() -> Result<Store> + Send + 'static,
        deadline: std::time::Duration,
    ) -> Result<Self> {
        let store = make_store()?;
        // Connections are tied to the runtime that created them, so this check uses a separate
        // store.
        let probe = move || async move { Self { store: make_store()? }.check().await };
        client::block_on_open(&store.description.location, deadline, probe)?;
        Ok(Self { store })
    }

    fn fail(&self, action: &str, error: opendal::Error) -> BackendError {
        explain(&self.store.description.location, action, error)
    }
}

/// Maps a missing or truncated object to `None`.
fn none_if_absent<T>(result: Result<T, opendal::Error>) -> Result<Option<T>, opendal::Error> {
    match result {
        Ok(value) => Ok(Some(value)),
        // The range is out of bounds, so the object's length has changed.
        Err(error) if status_of(&error) == Some(RANGE_NOT_SATISFIABLE) => Ok(None),
        Err(error) if error.kind() == opendal::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[async_trait]
impl Files for Objects {
    fn kind(&self) -> &'static str {
        self.store.description.kind
    }

    fn location(&self) -> String {
        self.store.description.location.clone()
    }

    fn domain(&self) -> String {
        self.store.description.domain.clone()
    }

    async fn list(&self, visit: FileVisitor<'_>) -> Result<()> {
        let fail = |error| self.fail("list", error);
        let options = ListOptions { recursive: true, ..ListOptions::default() };
        let mut lister = self.store.small.lister_options("", options).await.map_err(fail)?;
        while let Some(entry) = lister.try_next().await.map_err(fail)? {
            if entry.metadata().is_file() {
                visit(entry.path().to_owned(), entry.metadata().content_length())?;
            }
        }
        Ok(())
    }

    async fn length(&self, path: &str) -> Result<Option<u64>> {
        let result = none_if_absent(self.store.small.stat(path).await);
        let metadata = result.map_err(|error| self.fail(&format!("stat {path} in"), error))?;
        Ok(metadata.map(|metadata| metadata.content_length()))
    }

    async fn read(&self, path: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        let len = range.end - range.start;
        if len == 0 {
            return Ok(Some(Bytes::new()));
        }

        let options = ReadOptions { range: range.into(), ..ReadOptions::default() };
        let result = none_if_absent(self.store.small.read_options(path, options).await);
        let buffer = result.map_err(|error| self.fail(&format!("read {path} in"), error))?;
        let Some(buffer) = buffer else { return Ok(None) };

        // An object that no longer covers the whole range counts as missing.
        let data = buffer.to_bytes();
        Ok((data.len() as u64 == len).then_some(data))
    }

    async fn check(&self) -> Result<()> {
        let fail = |error| self.fail("list", error);
        let options = ListOptions { limit: Some(2), recursive: true, ..ListOptions::default() };
        let mut lister = self.store.small.lister_options("", options).await.map_err(fail)?;
        while let Some(entry) = lister.try_next().await.map_err(fail)? {
            if entry.metadata().is_file() {
                return Ok(());
            }
        }

        let message = format!(
            "{} is empty: is it the right {}?",
            self.store.description.location, self.store.description.container
        );
        Err(BackendError::new(ErrorKind::Unavailable, message))
    }
}
