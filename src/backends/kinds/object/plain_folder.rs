//! The objects below a prefix as a [`PlainFolder`].
//!
//! A plain folder gives access to objects by path, without the layout of a backend. It serves
//! folders that are not backends, such as a copied backup. It also finds archived objects.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use opendal::ErrorKind;
use opendal::options::{ListOptions, ReadOptions};

use super::error::{explain, is_archived};
use super::store::{CONCURRENCY, Store};
use crate::error::{BackendError, Result};
use crate::layout::plain_folder::{Occupancy, PlainFolder, SCRATCH_PREFIX};

/// Reads and writes the objects of a store as ordinary files, without the layout of a backend.
pub(crate) struct ObjectFolder(pub Store);

impl ObjectFolder {
    /// Returns the operator for the default storage class, through which all requests go.
    fn operator(&self) -> &opendal::Operator {
        &self.0.small
    }

    /// Returns whether a folder exists by itself. In a bucket it is only a prefix of keys.
    fn has_directories(&self) -> bool {
        matches!(self.0.description.kind, "sftp" | "webdav")
    }

    fn fail(&self, action: &str, path: &str, error: opendal::Error) -> BackendError {
        explain(&self.0.description.location, &format!("{action} {path} in"), error)
    }

    /// Returns the path of a listed object if it is archived. Not every store says so in the
    /// response to a HEAD request, so this reads a byte.
    async fn path_if_archived(
        &self,
        entry: opendal::Result<opendal::Entry>,
    ) -> Result<Option<String>> {
        let entry = entry.map_err(|error| self.fail("list", "the objects", error))?;
        if entry.metadata().content_length() == 0 {
            return Ok(None);
        }

        let options = ReadOptions { range: (0..1).into(), ..ReadOptions::default() };
        match self.operator().read_options(entry.path(), options).await {
            Err(error) if is_archived(&error) => Ok(Some(entry.path().to_owned())),
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(self.fail("read", entry.path(), error))
            }
            _ => Ok(None),
        }
    }
}

#[async_trait]
impl PlainFolder for ObjectFolder {
    async fn list(&self, folder: &str) -> Result<Vec<String>> {
        let entries = match self.operator().list(&format!("{folder}/")).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries.map_err(|error| self.fail("list", folder, error))?,
        };
        let files = entries.iter().filter(|entry| entry.metadata().is_file());
        Ok(files.map(|entry| entry.name().to_owned()).collect())
    }

    async fn subfolders(&self, folder: &str, limit: usize) -> Result<Vec<String>> {
        let fail = |error| self.fail("list", "the folders", error);
        let entries = self.operator().lister(folder).await.map_err(fail)?;
        let entries: Vec<_> = entries.take(limit).try_collect().await.map_err(fail)?;

        let subfolders = entries.iter().filter(|entry| entry.metadata().is_dir());
        let names = subfolders.filter_map(|entry| entry.path().strip_prefix(folder));
        let names = names.map(|name| name.trim_matches('/')).filter(|name| !name.is_empty());
        Ok(names.map(str::to_owned).collect())
    }

    async fn length(&self, path: &str) -> Result<Option<u64>> {
        match self.operator().stat(path).await {
            Ok(metadata) => Ok(Some(metadata.content_length())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.fail("stat", path, error)),
        }
    }

    async fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes> {
        let options = ReadOptions { range: range.into(), ..ReadOptions::default() };
        let data = self.operator().read_options(path, options).await;
        Ok(data.map_err(|error| self.fail("read", path, error))?.to_bytes())
    }

    async fn write(&self, path: &str, data: Bytes) -> Result<()> {
        let written = self.operator().write(path, data).await;
        written.map(drop).map_err(|error| self.fail("write", path, error))
    }

    async fn delete(&self, path: &str) -> Result<()> {
        self.operator().delete(path).await.map_err(|error| self.fail("delete", path, error))
    }

    async fn occupancy(&self) -> Result<Occupancy> {
        if !self.has_directories() && !matches!(self.0.description.kind, "s3" | "gcs" | "azblob") {
            return Ok(Occupancy::Unknown);
        }

        // A directory that exists is among its own entries.
        let fail = |error| self.fail("list", "the entries", error);
        let mut occupancy =
            if self.has_directories() { Occupancy::Missing } else { Occupancy::Empty };
        let mut entries = self.operator().lister("").await.map_err(fail)?;
        while let Some(entry) = entries.try_next().await.map_err(fail)? {
            let name = entry.path().trim_matches('/');
            if !name.is_empty() && !name.starts_with(SCRATCH_PREFIX) {
                return Ok(Occupancy::InUse);
            }
            occupancy = Occupancy::Empty;
        }
        Ok(occupancy)
    }

    async fn remove_tree(&self, folder: &str) -> Result<()> {
        debug_assert!(folder.ends_with('/'), "{folder}");
        debug_assert!(
            folder.starts_with(SCRATCH_PREFIX)
                || self.0.description.location.contains(SCRATCH_PREFIX),
            "only the folder of a test is removed"
        );
        let entries = self.operator().list(folder).await;
        for entry in entries.map_err(|error| self.fail("list", folder, error))? {
            if !entry.metadata().is_dir() {
                self.delete(entry.path()).await?;
            } else if entry.path() != folder {
                self.remove_tree(entry.path()).await?;
            }
        }
        if self.has_directories() { self.delete(folder).await } else { Ok(()) }
    }

    async fn each_archived(
        &self,
        visit: &mut (dyn FnMut(String) -> Result<()> + Send),
    ) -> Result<()> {
        let options = ListOptions { recursive: true, ..ListOptions::default() };
        let entries = self.operator().lister_options("", options).await;
        let entries = entries.map_err(|error| self.fail("list", "the objects", error))?;

        let mut checks = entries.map(|entry| self.path_if_archived(entry)).buffered(CONCURRENCY);
        while let Some(archived) = checks.try_next().await? {
            if let Some(path) = archived {
                visit(path)?;
            }
        }
        Ok(())
    }
}
