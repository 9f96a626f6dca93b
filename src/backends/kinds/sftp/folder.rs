//! A flat folder of files on an SFTP server, as packs and the journal use it.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::connection::Connection;
use super::root::RemoteDir;
use crate::backends::error::BackendError;

pub(super) struct Folder<'f> {
    pub remote: &'f RemoteDir,
    pub name: &'static str,
}

impl Folder<'_> {
    pub fn path(&self, file: &str) -> String {
        self.remote.path(&format!("{}/{file}", self.name))
    }

    /// Creates or replaces a file atomically and durably.
    pub async fn put(&self, name: &str, data: &Bytes) -> Result<(), BackendError> {
        let (remote, folder) = (self.remote, self.name);
        let put = |link: Arc<Connection>| async move {
            let file = link.write(&remote.path("tmp"), data).await?;
            remote.publish(&link, file, folder, name).await?;
            remote.sync(&link, folder).await
        };
        match remote.links.on(put).await {
            Ok(()) => Ok(()),
            Err(failure) => {
                let action = format!("write {folder}/{name} in");
                Err(remote.explain_write(&action, failure, data.len() as u64).await)
            }
        }
    }

    /// Reads a file of at most `limit` bytes, or a range of it. Returns `None` if it is missing.
    pub async fn read(
        &self,
        name: &str,
        range: Option<Range<u64>>,
        limit: u64,
    ) -> Result<Option<Bytes>, BackendError> {
        let (path, range) = (&self.path(name), &range);
        let read =
            |link: Arc<Connection>| async move { link.read(path, range.clone(), limit).await };
        match self.remote.links.on(read).await {
            Ok(Some((bytes, _))) => Ok(Some(bytes)),
            // Report the file as missing only if the backend itself is still available.
            Ok(None) => self.remote.check().await.map(|()| None),
            Err(failure) => {
                Err(self.remote.fail(&format!("read {}/{name} in", self.name), failure))
            }
        }
    }

    /// Returns the names and lengths of the regular files, sorted.
    pub async fn list(&self) -> Result<Vec<(String, u64)>, BackendError> {
        let (remote, path) = (self.remote, &self.remote.path(self.name));
        let found = remote.links.on(|link| async move { link.entries(path).await }).await;
        let found =
            found.map_err(|failure| remote.fail(&format!("list the {} of", self.name), failure))?;
        remote.check().await?;
        let files = found.into_iter().flatten().filter(|(_, found)| found.file_type().is_file());
        Ok(files.filter_map(|(name, found)| Some((name, found.size?))).collect())
    }

    pub async fn delete(&self, names: &[String]) -> Result<(), BackendError> {
        if names.is_empty() {
            return Ok(());
        }
        self.remote.check().await?;
        let remove = |link: Arc<Connection>| async move {
            for name in names {
                link.remove(&self.path(name)).await?;
            }
            link.sync_dir(&self.remote.path(self.name)).await
        };
        let removed = self.remote.links.on(remove).await;
        removed.map_err(|failure| {
            self.remote.fail(&format!("remove files from {}/ in", self.name), failure)
        })
    }
}
