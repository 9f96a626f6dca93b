//! The objects below a prefix as a [`PlainFolder`].

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use opendal::ErrorKind;
use opendal::options::ReadOptions;

use super::error::explain;
use super::store::Store;
use crate::backends::error::{BackendError, Result};
use crate::backends::layout::plain_folder::PlainFolder;

pub(crate) struct ObjectFolder(pub Store);

impl ObjectFolder {
    fn fail(&self, action: &str, path: &str, error: opendal::Error) -> BackendError {
        explain(&self.0.about.location, &format!("{action} {path} in"), error)
    }
}

#[async_trait]
impl PlainFolder for ObjectFolder {
    async fn list(&self, folder: &str) -> Result<Vec<String>> {
        let entries = match self.0.small.list(&format!("{folder}/")).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(|error| self.fail("list", folder, error))?,
        };
        let files = entries.iter().filter(|entry| entry.metadata().is_file());
        Ok(files.map(|entry| entry.name().to_owned()).collect())
    }

    async fn length(&self, path: &str) -> Result<Option<u64>> {
        match self.0.small.stat(path).await {
            Ok(found) => Ok(Some(found.content_length())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.fail("stat", path, error)),
        }
    }

    async fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes> {
        let options = ReadOptions { range: range.into(), ..ReadOptions::default() };
        let data = self.0.small.read_options(path, options).await;
        Ok(data.map_err(|error| self.fail("read", path, error))?.to_bytes())
    }

    async fn write(&self, path: &str, data: Bytes) -> Result<()> {
        let written = self.0.small.write(path, data).await;
        written.map(drop).map_err(|error| self.fail("write", path, error))
    }

    async fn delete(&self, path: &str) -> Result<()> {
        self.0.small.delete(path).await.map_err(|error| self.fail("delete", path, error))
    }
}
