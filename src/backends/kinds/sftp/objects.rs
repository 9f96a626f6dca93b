//! A remote directory as [`Objects`]: one file per key.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use opendal::OperationContext;

use super::connection::Connection;
use super::error::Failure;
use super::root::RemoteDir;
use crate::backends::error::Result;
use crate::backends::kinds::object::adapter::{Objects, failed};
use crate::backends::kinds::object::{BLOCKS, Extension, PROBE};
use crate::types::Block;

/// The longest file that is read whole. Offsets within a pack are 32 bits wide.
const MAX_FILE_BYTES: u64 = 4 << 30;

/// Returns the directory and the file name of a key.
fn split(key: &str) -> (&str, &str) {
    key.rsplit_once('/').unwrap_or((".", key))
}

async fn length(link: &Arc<Connection>, path: &str) -> Result<Option<u64>, Failure> {
    let found = link.lstat(path).await?;
    Ok(found.filter(|found| found.file_type().is_file()).and_then(|found| found.size))
}

#[async_trait]
impl Objects for RemoteDir {
    async fn length(&self, key: &str) -> Result<Option<u64>> {
        Ok(self.links.on(|link| async move { length(&link, &self.path(key)).await }).await?)
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let limit = match split(key).0 {
            _ if self.is_plain_folder => u64::MAX,
            "packs" | "journal" => MAX_FILE_BYTES,
            _ => Block::MAX_LEN as u64,
        };
        let range = &range;
        let read = |link: Arc<Connection>| async move {
            link.read(&self.path(key), range.clone(), limit).await
        };
        Ok(self.links.on(read).await?.map(|(data, _)| data))
    }

    async fn write(&self, key: &str, data: Bytes) -> Result<()> {
        let (folder, name) = split(key);
        let len = data.len() as u64;
        let data = &data;
        let write = |link: Arc<Connection>| async move {
            // A backend's `tmp` is never created here: without it, its disk is not mounted.
            if self.is_plain_folder {
                link.make_dir(&self.path("tmp")).await?;
            }

            let is_stored = key.starts_with(BLOCKS)
                && length(&link, &self.path(key)).await? == Some(len)
                && !self.is_suspect(folder);
            if !is_stored {
                let file = link.write(&self.path("tmp"), data).await?;
                if key == PROBE {
                    // Dropping the file deletes it.
                    return Ok(());
                }
                self.publish(&link, file, folder, name).await?;
            }

            self.sync(&link, folder).await
        };

        match self.links.on(write).await {
            Ok(()) => Ok(()),
            Err(failure) => Err(self.explain_write(failure, len).await),
        }
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let remove = |link: Arc<Connection>| async move {
            link.remove(&self.path(key)).await?;
            // Sync even if the file was already gone: its removal may not be durable yet.
            match link.sync_dir(&self.path(split(key).0)).await {
                Err(failure) if failure.is_missing() => Ok(()),
                synced => synced,
            }
        };
        Ok(self.links.on(remove).await?)
    }

    async fn list(&self, folder: &str, _: bool) -> Result<Vec<(String, u64)>> {
        let path = &self.path(folder.trim_end_matches('/'));
        let found = self.links.on(|link| async move { link.entries(path).await }).await?;
        let entries = found.into_iter().flatten().filter_map(|(name, about)| {
            // A shard may be a symbolic link to a directory on another disk.
            if about.file_type().is_dir() || folder == BLOCKS && about.file_type().is_symlink() {
                return Some((format!("{folder}{name}/"), 0));
            }
            Some((format!("{folder}{name}"), about.size.filter(|_| about.file_type().is_file())?))
        });

        // A foreign directory among the shards may be unreadable.
        let is_wanted = |key: &str| folder != BLOCKS || key.len() <= BLOCKS.len() + "xx/".len();
        Ok(entries.filter(|(key, _)| is_wanted(key)).collect())
    }
}

#[async_trait]
impl Extension for RemoteDir {
    async fn room(&self, _: &OperationContext) -> opendal::Result<(Option<u64>, Option<u64>)> {
        let disk = self.links.on(|link| async move { link.disk(&self.root).await }).await;
        let disk = disk.map_err(failed)?;
        Ok(disk.map(|disk| (disk.capacity.saturating_sub(disk.available), disk.available)).unzip())
    }

    async fn make_durable(&self, key: &str) -> opendal::Result<bool> {
        let (folder, _) = split(key);
        let synced = self.links.on(|link| async move { self.sync(&link, folder).await }).await;
        synced.map(|()| !self.is_suspect(folder)).map_err(failed)
    }
}
