//! A remote directory as [`Objects`]: one file per key.
//!
//! A file is written in `tmp`, renamed into place, and made durable by a sync of its directory.
//! Blocks lie in shards, the subdirectories of `blocks`.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::Block;
use opendal::OperationContext;

use super::connection::{Connection, DirEntry};
use super::error::Failure;
use super::root::RemoteDir;
use crate::error::Result;
use crate::kinds::object::adapter::{ObjectEntry, Objects, failed};
use crate::kinds::object::{BLOCKS, Extension, PROBE, Space};

/// The size limit for a journal segment or a pack (a file of many blocks). Offsets within a pack
/// are 32 bits wide.
const MAX_FILE_BYTES: u64 = 4 << 30;

/// Returns the directory and the file name of a key.
fn split_key(key: &str) -> (&str, &str) {
    key.rsplit_once('/').unwrap_or((".", key))
}

/// Converts an entry of `folder`. Returns `None` if it is neither a directory nor a regular file.
fn object_entry(folder: &str, entry: &DirEntry) -> Option<ObjectEntry> {
    let DirEntry { name, attributes } = entry;
    let file_type = attributes.file_type();
    // A shard may be a symbolic link to a directory on another disk.
    if file_type.is_dir() || (folder == BLOCKS && file_type.is_symlink()) {
        return Some(ObjectEntry::folder(format!("{folder}{name}/")));
    }
    if !file_type.is_file() {
        return None;
    }
    Some(ObjectEntry { key: format!("{folder}{name}"), len: attributes.size? })
}

/// Returns the length of a regular file, or `None` if there is none at `path`.
async fn length(connection: &Arc<Connection>, path: &str) -> Result<Option<u64>, Failure> {
    let Some(attributes) = connection.lstat(path).await? else { return Ok(None) };
    Ok(if attributes.file_type().is_file() { attributes.size } else { None })
}

#[async_trait]
impl Objects for RemoteDir {
    async fn length(&self, key: &str) -> Result<Option<u64>> {
        let stat = |connection| async move { length(&connection, &self.path(key)).await };
        Ok(self.pool.run(stat).await?)
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let top_folder = key.split('/').next().unwrap_or_default();
        let limit = match top_folder {
            _ if self.is_plain_folder => u64::MAX,
            "packs" | "journal" => MAX_FILE_BYTES,
            _ => Block::MAX_LEN as u64,
        };
        let range = &range;
        let read = |connection: Arc<Connection>| async move {
            connection.read(&self.path(key), range.clone(), limit).await
        };
        Ok(self.pool.run(read).await?)
    }

    async fn write(&self, key: &str, data: Bytes) -> Result<()> {
        let (folder, name) = split_key(key);
        let len = data.len() as u64;
        let data = &data;
        let write = |connection: Arc<Connection>| async move {
            // A backend's `tmp` is never created here: without it, its disk is not mounted.
            if self.is_plain_folder {
                connection.make_dir(&self.path("tmp")).await?;
            }

            // A block is named by its hash, so a file of the right length need not be written
            // again, unless a failed sync has left its durability in doubt.
            let is_stored = key.starts_with(BLOCKS)
                && length(&connection, &self.path(key)).await? == Some(len)
                && !self.is_suspect(folder);
            if !is_stored {
                let file = connection.write(&self.path("tmp"), data).await?;
                if key == PROBE {
                    // A health probe only tests that writing works. Dropping the file deletes it.
                    return Ok(());
                }
                self.publish(&connection, file, folder, name).await?;
            }

            self.sync(&connection, folder).await
        };

        match self.pool.run(write).await {
            Ok(()) => Ok(()),
            Err(failure) => Err(self.explain_write(failure, len).await),
        }
    }

    async fn delete(&self, key: &str) -> Result<()> {
        if let Some(folder) = key.strip_suffix('/') {
            let path = &self.path(folder);
            let remove =
                |connection: Arc<Connection>| async move { connection.remove_dir(path).await };
            return Ok(self.pool.run(remove).await?);
        }

        let (folder, _) = split_key(key);
        let remove = |connection: Arc<Connection>| async move {
            connection.remove(&self.path(key)).await?;
            // Sync even if the file was already gone: its removal may not be durable yet.
            match connection.sync_dir(&self.path(folder)).await {
                Err(failure) if failure.is_missing() => Ok(()),
                synced => synced,
            }
        };
        Ok(self.pool.run(remove).await?)
    }

    async fn list(&self, folder: &str, recursive: bool) -> Result<Vec<ObjectEntry>> {
        let path = &self.path(folder.trim_end_matches('/'));
        let listing =
            self.pool.run(|connection| async move { connection.entries(path).await }).await?;
        // The top of a plain folder lists itself, so that an empty one differs from a missing one.
        let is_top = self.is_plain_folder && !recursive && folder.trim_matches('/').is_empty();
        let itself = (is_top && listing.is_some()).then(|| ObjectEntry::folder("/".to_owned()));
        let entries =
            listing.into_iter().flatten().filter_map(|entry| object_entry(folder, &entry));

        // In `blocks`, skip names that are too long for a shard. Such a directory is not Cairn's,
        // and may be unreadable.
        let is_listed = |key: &str| folder != BLOCKS || key.len() <= BLOCKS.len() + "xx/".len();
        Ok(entries.filter(|entry| is_listed(&entry.key)).chain(itself).collect())
    }
}

#[async_trait]
impl Extension for RemoteDir {
    async fn space(&self, _: &OperationContext) -> opendal::Result<Space> {
        let disk =
            self.pool.run(|connection| async move { connection.disk(&self.root).await }).await;
        let disk = disk.map_err(failed)?;
        let Some(disk) = disk else { return Ok(Space::UNKNOWN) };
        let used = disk.capacity.saturating_sub(disk.available);
        Ok(Space { used: Some(used), available: Some(disk.available) })
    }

    async fn make_durable(&self, key: &str) -> opendal::Result<bool> {
        let (folder, _) = split_key(key);
        let synced =
            self.pool.run(|connection| async move { self.sync(&connection, folder).await }).await;
        synced.map_err(failed)?;
        Ok(!self.is_suspect(folder))
    }
}
