//! Block operations over SFTP.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{StreamExt, TryStreamExt, iter};

use super::connection::Connection;
use super::error::Failure;
use super::root::RemoteDir;
use crate::backends::backend::{ListPage, Presence};
use crate::backends::capacity::check_capacity;
use crate::backends::check;
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::layout::blocks::shard_of;
use crate::types::{Block, Cid, cid, printable};

/// Maximum number of blocks in a listing page, regardless of the requested limit.
const PAGE_MAX: usize = 10_000;

/// Returns a block's directory (`blocks/<shard>`) and file name.
fn split_path(cid: &Cid) -> (String, String) {
    let text = cid.to_string();
    (format!("blocks/{}", shard_of(&text)), text)
}

/// Returns a block's path, `blocks/<shard>/<cid>`.
pub(super) fn key_of(cid: &Cid) -> String {
    let (folder, text) = split_path(cid);
    format!("{folder}/{text}")
}

async fn length(link: &Arc<Connection>, path: &str) -> Result<Option<u64>, Failure> {
    let found = link.lstat(path).await?;
    Ok(found.filter(|found| found.file_type().is_file()).and_then(|found| found.size))
}

impl RemoteDir {
    /// Uploads `blocks`. Consecutive raw blocks are uploaded concurrently, and a node only after
    /// all blocks before it are durable. A crash therefore leaves a prefix, as the `Backend` trait
    /// requires.
    pub(super) async fn put_all(self: &Arc<Self>, blocks: &[Block]) -> Result<(), BackendError> {
        blocks.iter().try_for_each(check::block)?;
        check_capacity(self, blocks).await?;
        let mut rest = blocks;
        while !rest.is_empty() {
            let raw = rest.iter().take_while(|block| block.cid.codec() == cid::RAW).count();
            let (now, later) = rest.split_at(raw.max(1));
            let mut seen = BTreeSet::new();
            let distinct = now.iter().filter(|block| seen.insert(block.cid));
            let puts: Vec<_> = distinct.map(|block| self.put_one(block)).collect();
            iter(puts).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
            let folders: BTreeSet<String> = now.iter().map(|b| split_path(&b.cid).0).collect();
            let syncs: Vec<_> = folders.iter().map(|folder| self.sync_folder(folder)).collect();
            iter(syncs).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
            rest = later;
        }
        Ok(())
    }

    async fn sync_folder(&self, folder: &str) -> Result<(), BackendError> {
        let synced = self.links.on(|link| async move { self.sync(&link, folder).await }).await;
        match synced {
            Ok(()) => Ok(()),
            Err(failure) => Err(self.explain_write("sync", failure, 0).await),
        }
    }

    async fn put_one(&self, block: &Block) -> Result<(), BackendError> {
        let (folder, text) = &split_path(&block.cid);
        let path = &self.path(&format!("{folder}/{text}"));
        let len = block.data.len() as u64;
        let put = |link: Arc<Connection>| async move {
            let before = length(&link, path).await?;
            if before == Some(len) && !self.is_suspect(folder) {
                return Ok(None);
            }
            let file = link.write(&self.path("tmp"), &block.data).await?;
            self.publish(&link, file, folder, text).await?;
            Ok(Some(before.unwrap_or(0)))
        };
        match self.links.on(put).await {
            Ok(None) => Ok(()),
            Ok(Some(before)) => {
                let key = key_of(&block.cid);
                self.counter.removed(&key, before);
                self.counter.added(&key, len);
                Ok(())
            }
            Err(failure) => {
                Err(self.explain_write(&format!("write block {text} in"), failure, len).await)
            }
        }
    }

    /// Returns the length of a block, or `None` if it is not stored.
    pub(super) async fn length_at(&self, cid: &Cid) -> Result<Option<u64>, Failure> {
        let path = &self.path(&key_of(cid));
        self.links.on(|link| async move { length(&link, path).await }).await
    }

    /// Downloads a block, or the given byte range of it.
    pub(super) async fn get(
        &self,
        cid: &Cid,
        range: Option<Range<u64>>,
    ) -> Result<Bytes, BackendError> {
        let path = &self.path(&key_of(cid));
        let requests = &range;
        let read = |link: Arc<Connection>| async move {
            link.read(path, requests.clone(), Block::MAX_LEN as u64).await
        };
        let found = self.links.on(read).await;
        let found = found.map_err(|f| self.fail(&format!("read block {cid} in"), f))?;
        let Some((bytes, len)) = found else {
            // Report the block as missing only if the backend itself is still available.
            self.check().await?;
            let message = format!("{} has no block {cid}", self.at);
            return Err(BackendError::new(ErrorKind::NotFound, message));
        };
        check::range(cid, range, len)?;
        Ok(bytes)
    }

    async fn presence_of(&self, cid: &Cid) -> Result<Presence, BackendError> {
        let (folder, text) = &split_path(cid);
        let path = &self.path(&format!("{folder}/{text}"));
        let lstat = |link: Arc<Connection>| async move {
            let Some(len) = length(&link, path).await? else { return Ok(Presence::Absent) };
            self.sync(&link, folder).await?;
            let is_lost = self.is_suspect(folder);
            Ok(if is_lost { Presence::Unknown } else { Presence::Present(len) })
        };
        match self.links.on(lstat).await {
            // An error on one file says nothing about the others, so do not fail the batch.
            Err(failure) if failure.is_unexplained() => {
                tracing::debug!(%failure, %cid, "cannot determine whether the block is stored");
                Ok(Presence::Unknown)
            }
            other => other.map_err(|f| self.fail(&format!("check for block {cid} in"), f)),
        }
    }

    /// Returns whether each block is durably stored.
    pub(super) async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>, BackendError> {
        let requests: Vec<_> = cids.iter().map(|cid| self.presence_of(cid)).collect();
        let found: Vec<Presence> = iter(requests).buffered(CONCURRENCY).try_collect().await?;
        // Check after the lookups: their results are valid only if the backend is still available.
        self.check().await?;
        Ok(found)
    }

    async fn delete_one(&self, cid: &Cid) -> Result<(), BackendError> {
        let path = &self.path(&key_of(cid));
        let remove = |link: Arc<Connection>| async move {
            let before = if self.counter.counts() { length(&link, path).await? } else { None };
            link.remove(path).await?;
            Ok(before)
        };
        let removed = self.links.on(remove).await;
        let before = removed.map_err(|f| self.fail(&format!("remove block {cid} from"), f))?;
        self.counter.removed(&key_of(cid), before.unwrap_or(0));
        Ok(())
    }

    /// Deletes blocks and syncs their directories.
    pub(super) async fn delete_all(&self, cids: &[Cid]) -> Result<(), BackendError> {
        self.check().await?;
        let distinct: BTreeSet<&Cid> = cids.iter().collect();
        let folders: BTreeSet<String> = distinct.iter().map(|cid| split_path(cid).0).collect();
        let removed: Vec<_> = distinct.into_iter().map(|cid| self.delete_one(cid)).collect();
        iter(removed).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        // Sync even if a file was already gone: its removal may not be durable yet.
        let flush = |folder: String| async move {
            let path = &self.path(&folder);
            match self.links.on(|link| async move { link.sync_dir(path).await }).await {
                Err(failure) if !failure.is_missing() => Err(self.fail("sync", failure)),
                _ => Ok(()),
            }
        };
        let synced: Vec<_> = folders.into_iter().map(flush).collect();
        iter(synced).buffer_unordered(CONCURRENCY).try_collect::<()>().await
    }

    /// Returns one page of blocks, ordered by shard and then by CID string. The cursor is the last
    /// CID of the previous page.
    pub(super) async fn list(
        &self,
        from: Option<&str>,
        limit: usize,
    ) -> Result<ListPage, BackendError> {
        let fail = |failure| self.fail("list the blocks of", failure);
        let limit = limit.clamp(1, PAGE_MAX);
        if let Some(text) = from.filter(|text| text.parse::<Cid>().is_err()) {
            let message = format!("`{}` is not a valid page cursor", text.escape_debug());
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }
        let after = from.map(|text| (shard_of(text), text));
        let is_shard = |name: &str| {
            let plain = name.len() <= 2 && name.bytes().all(|b| b.is_ascii_alphanumeric());
            plain && after.as_ref().is_none_or(|(start, _)| name >= start.as_str())
        };
        let shards = self.folder("blocks").await.map_err(fail)?;
        let shards: Vec<String> =
            shards.into_iter().map(|(name, ..)| name).filter(|name| is_shard(name)).collect();
        let listings = shards.into_iter().map(|shard| async move {
            let found = self.folder(&format!("blocks/{shard}")).await?;
            Ok::<_, Failure>((shard, found))
        });
        let mut listings = iter(listings).buffered(CONCURRENCY);
        let mut page = ListPage::default();
        while let Some((shard, found)) = listings.try_next().await.map_err(fail)? {
            for (name, len) in found {
                if after.as_ref().is_some_and(|(start, last)| shard == *start && *name <= **last) {
                    continue;
                }
                let known = name.parse::<Cid>().ok();
                let known = known.filter(|id| shard_of(&name) == shard && id.to_string() == name);
                let (Some(id), Some(len)) = (known, len) else {
                    let name = printable(&name);
                    tracing::debug!(name, shard, "ignoring a file that is not a block");
                    continue;
                };
                page.blocks.push((id, len));
                if page.blocks.len() == limit {
                    page.next = Some(name);
                    drop(listings);
                    self.check().await?;
                    return Ok(page);
                }
            }
        }
        drop(listings);
        self.check().await?;
        Ok(page)
    }

    /// Lists a directory of the backend, sorted by name, with the length of each regular file.
    async fn folder(&self, folder: &str) -> Result<Vec<(String, Option<u64>)>, Failure> {
        let path = &self.path(folder);
        let found = self.links.on(|link| async move { link.entries(path).await }).await?;
        let found = found.unwrap_or_default().into_iter();
        Ok(found
            .map(|(name, found)| (name, found.size.filter(|_| found.file_type().is_file())))
            .collect())
    }
}

/// Maximum number of concurrent uploads, lookups or downloads within one call.
pub(super) const CONCURRENCY: usize = 16;
