//! A remote directory as a [`PlainFolder`].

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use super::connection::{Connection, ConnectionPool};
use super::error::explain;
use super::settings::SftpSettings;
use crate::backends::error::BackendError;
use crate::backends::layout::plain_folder::PlainFolder;

pub(super) struct SftpFolder {
    links: ConnectionPool,
    /// Location for display.
    at: String,
    root: String,
}

impl SftpFolder {
    /// Connects on first use.
    pub fn new(settings: SftpSettings) -> Self {
        let at = settings.shown();
        let root = settings.folder().to_owned();
        Self { links: ConnectionPool::new(settings), at, root }
    }

    fn path(&self, inner: &str) -> String {
        format!("{}/{inner}", self.root)
    }

    fn folder_of(&self, path: &str) -> String {
        self.path(path.rsplit_once('/').map_or("", |(folder, _)| folder))
    }
}

#[async_trait]
impl PlainFolder for SftpFolder {
    async fn list(&self, folder: &str) -> Result<Vec<String>, BackendError> {
        let full = &self.path(folder);
        let found = self.links.on(|link| async move { link.entries(full).await }).await;
        let found = found.map_err(|e| explain(&self.at, &format!("list {folder} in"), e))?;
        let files = found.into_iter().flatten().filter(|(_, found)| found.file_type().is_file());
        Ok(files.map(|(name, _)| name).collect())
    }

    async fn length(&self, path: &str) -> Result<Option<u64>, BackendError> {
        let full = &self.path(path);
        let found = self.links.on(|link| async move { link.lstat(full).await }).await;
        let found = found.map_err(|e| explain(&self.at, &format!("stat {path} in"), e))?;
        Ok(found.and_then(|found| found.size))
    }

    async fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes, BackendError> {
        let full = &self.path(path);
        let range = &range;
        let read = |link: Arc<Connection>| async move {
            link.read(full, Some(range.clone()), u64::MAX).await
        };
        let found = self.links.on(read).await;
        let found = found.map_err(|e| explain(&self.at, &format!("read {path} in"), e))?;
        Ok(found.map(|(data, _)| data).unwrap_or_default())
    }

    async fn write(&self, path: &str, data: Bytes) -> Result<(), BackendError> {
        let staging = &self.path("tmp");
        let folder = &self.folder_of(path);
        let data = &data;
        let write = |link: Arc<Connection>| async move {
            link.make_dir(staging).await?;
            link.make_dir(folder).await?;
            let file = link.write(staging, data).await?;
            file.move_to(&self.path(path)).await.map_err(|(_, failure)| failure)?;
            link.sync_dir(folder).await?;
            link.sync_dir(&self.root).await
        };
        self.links.on(write).await.map_err(|e| explain(&self.at, &format!("write {path} in"), e))
    }

    async fn delete(&self, path: &str) -> Result<(), BackendError> {
        let remove = |link: Arc<Connection>| async move {
            if link.remove(&self.path(path)).await? {
                link.sync_dir(&self.folder_of(path)).await?;
            }
            Ok(())
        };
        self.links.on(remove).await.map_err(|e| explain(&self.at, &format!("delete {path} in"), e))
    }
}
