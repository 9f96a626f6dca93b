//! Block operations on an object store.
//!
//! Each block is one object, `blocks/<shard>/<cid>`. Where the store supports it, an upload is
//! conditional, so that an intact object is not rewritten. A deleted bucket gives the same response
//! as a missing object, so a block is reported as missing only after checking that the backend's
//! marker still exists.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid, printable};
use futures_util::{StreamExt, TryStreamExt, stream};
use http::StatusCode;
use opendal::options::{ReadOptions, WriteOptions};

use super::bucket::Bucket;
use super::capacity::check_capacity;
use super::error::http_status::{CONFLICT, NOT_IMPLEMENTED, PRECONDITION_FAILED};
use super::error::{is_archived, is_broken, may_be_unsupported, status_of};
use super::keys::{BLOCKS, key_of, key_of_cid};
use super::store::{CONCURRENCY, VersionTags};
use crate::backend::{ListPage, Presence};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::notice::Topic;

/// Maximum number of blocks in a listing page, regardless of the requested limit.
const PAGE_MAX: usize = 10_000;

/// If a deletion of this few keys fails, its size is not the cause.
const MIN_REFUSED_BATCH_LEN: usize = 64;

/// Returns whether a store may have refused a batch because of its size. Cloudflare R2 has done so
/// with an internal error.
fn may_be_too_large(error: &opendal::Error) -> bool {
    let status = status_of(error).and_then(|status| StatusCode::from_u16(status).ok());
    matches!(status, Some(StatusCode::PAYLOAD_TOO_LARGE | StatusCode::INTERNAL_SERVER_ERROR))
}

fn is_missing(error: &opendal::Error) -> bool {
    error.kind() == opendal::ErrorKind::NotFound
}

/// Returns the CID of the block at `key`, or `None` if no block belongs there.
fn parse_block_key(key: &str) -> Option<Cid> {
    let name = key.rsplit('/').next()?;
    let cid = name.parse::<Cid>().ok()?;
    (cid.to_string() == name && key_of(name) == key).then_some(cid)
}

impl Bucket {
    /// Returns whether every block is known to be in a pack (an object that holds many blocks), so
    /// that the lookup of a separate object can be skipped. Lists the `blocks` folder if needed.
    async fn has_only_packs(&self) -> Result<bool> {
        if !self.store.packs_only || self.wrote_block_objects.load(Ordering::Acquire) {
            return Ok(false);
        }
        let list = || async { Ok(!self.store.blocks.list(BLOCKS).await?.is_empty()) };
        let result = self.had_block_objects.get_or_try_init(list).await;
        let had_block_objects = result.map_err(|error| self.fail("list the blocks of", error))?;
        Ok(!*had_block_objects)
    }

    /// Uploads `blocks`. Consecutive raw blocks are uploaded concurrently, and a node only after
    /// all blocks before it are stored. A crash therefore leaves a prefix, as the `Backend` trait
    /// requires.
    pub(crate) async fn put_all(self: &Arc<Self>, blocks: &[Block]) -> Result<()> {
        blocks.iter().try_for_each(check::block)?;
        check_capacity(self, blocks).await?;

        let mut rest = blocks;
        while !rest.is_empty() {
            let leading_raw_blocks =
                rest.iter().take_while(|block| block.cid.codec() == cid::RAW).count();
            let (batch, remaining) = rest.split_at(leading_raw_blocks.max(1));
            // Upload duplicates only once.
            let mut batch_cids = BTreeSet::new();
            let distinct = batch.iter().filter(|block| batch_cids.insert(block.cid));
            let puts: Vec<_> = distinct.map(|block| self.put_one(block)).collect();
            stream::iter(puts).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
            rest = remaining;
        }

        Ok(())
    }

    async fn put_one(&self, block: &Block) -> Result<()> {
        let cid_text = block.cid.to_string();
        let key = key_of(&cid_text);
        self.wrote_block_objects.store(true, Ordering::Release);

        let fail = |error| self.fail_to_write(&format!("block {cid_text}"), error);
        // Once archived objects have been seen, always overwrite: not every store reveals in a HEAD
        // response that an existing object is archived.
        let may_keep_existing = self.is_conditional() && !self.store.notices.has(Topic::Archived);
        if may_keep_existing && self.put_if_absent(&key, block).await.map_err(fail)? {
            return Ok(());
        }

        // Write unconditionally: the existing object is damaged or may be archived, or
        // conditional writes are not available.
        let replaced_len =
            if self.counter.is_enabled() { self.length(&key).await.map_err(fail)? } else { None };
        self.store.blocks.write(&key, block.data.clone()).await.map_err(fail)?;
        if let Some(replaced_len) = replaced_len {
            self.counter.record_delete(&key, replaced_len);
        }
        self.counter.record_write(&key, block.data.len() as u64);
        Ok(())
    }

    /// Uploads `block` unless its object exists. Returns whether the object now holds the block
    /// intact. If it does not, the caller must overwrite it.
    async fn put_if_absent(&self, key: &str, block: &Block) -> Result<bool, opendal::Error> {
        let options = WriteOptions { if_not_exists: true, ..WriteOptions::default() };
        let Err(error) = self.store.blocks.write_options(key, block.data.clone(), options).await
        else {
            self.counter.record_write(key, block.data.len() as u64);
            return Ok(true);
        };

        match status_of(&error) {
            // The object already exists, or another writer is uploading it.
            Some(CONFLICT | PRECONDITION_FAILED) => self.has_intact(key, block).await,
            Some(NOT_IMPLEMENTED) => {
                self.disable_conditions();
                Ok(false)
            }
            // A store may respond with 412 and close the connection before reading the body,
            // which loses the response. Check whether the object exists.
            None if is_broken(&error) => {
                if self.has_intact(key, block).await? {
                    return Ok(true);
                }
                if self.length(key).await?.is_some() { Ok(false) } else { Err(error) }
            }
            _ => Err(error),
        }
    }

    /// Returns whether an object holds exactly `block`. The store's checksum covers only the
    /// request that carried it, so an object that was there before has to be read.
    async fn has_intact(&self, key: &str, block: &Block) -> Result<bool, opendal::Error> {
        if self.length(key).await? != Some(block.data.len() as u64) {
            return Ok(false);
        }
        match self.store.blocks.read(key).await {
            Ok(data) => Ok(data.to_bytes() == block.data),
            Err(error) if is_missing(&error) || is_archived(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the length of an object, or `None` if it does not exist. An archived object cannot
    /// be read, so it counts as missing, and a repair overwrites it.
    pub(crate) async fn length(&self, key: &str) -> Result<Option<u64>, opendal::Error> {
        match self.store.blocks.stat(key).await {
            Ok(metadata) => Ok(Some(metadata.content_length())),
            Err(error) if is_missing(&error) || is_archived(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Downloads a block, or the given byte range of it.
    pub(crate) async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        let cid_text = cid.to_string();
        let key = key_of(&cid_text);
        let action = format!("read block {cid_text} in");
        if self.has_only_packs().await? {
            return Err(self.not_found_error(cid).await);
        }

        // An HTTP request cannot express an empty or inverted range.
        if let Some(range) = range.clone()
            && range.start >= range.end
        {
            let len = self.existing_length(cid, &key, &action).await?;
            return check::range(cid, Some(range), len).map(|_| Bytes::new());
        }

        let options = match &range {
            Some(range) => ReadOptions { range: range.clone().into(), ..ReadOptions::default() },
            None => ReadOptions::default(),
        };
        let data = match self.store.blocks.read_options(&key, options).await {
            Ok(data) => data.to_bytes(),
            Err(error) if is_missing(&error) || is_archived(&error) => {
                return Err(self.not_found_error(cid).await);
            }
            Err(error) => {
                let error = self.fail(&action, error);
                // Either the response was truncated, or the object is shorter than the range.
                if error.kind == ErrorKind::Corrupt
                    && let Some(range) = range
                {
                    let len = self.existing_length(cid, &key, &action).await?;
                    check::range(cid, Some(range), len)?;
                }
                return Err(error);
            }
        };

        let corrupt = |problem: &str| {
            let location = &self.store.description.location;
            BackendError::new(ErrorKind::Corrupt, format!("block {cid} in {location} {problem}"))
        };

        let Some(range) = range else {
            if data.len() > Block::MAX_LEN {
                return Err(corrupt("exceeds the maximum block size"));
            }
            return Ok(data);
        };
        if data.len() as u64 == range.end - range.start {
            return Ok(data);
        }
        // A range that extends past the end of the block is the caller's error, not corruption.
        let len = self.existing_length(cid, &key, &action).await?;
        check::range(cid, Some(range), len)?;
        Err(corrupt("was returned with the wrong length"))
    }

    /// Like [`Self::length`], but fails if the block is missing. `action` is for the error message.
    async fn existing_length(&self, cid: &Cid, key: &str, action: &str) -> Result<u64> {
        match self.length(key).await.map_err(|error| self.fail(action, error))? {
            Some(len) => Ok(len),
            None => Err(self.not_found_error(cid).await),
        }
    }

    /// Returns the error for a block that was not found. A deleted bucket produces the same
    /// response, so this checks the marker first.
    async fn not_found_error(&self, cid: &Cid) -> BackendError {
        if let Err(error) = self.check().await {
            return error;
        }
        let message = format!("{} has no block {cid}", self.store.description.location);
        BackendError::new(ErrorKind::NotFound, message)
    }

    /// Returns whether one block is stored. An error that may concern only its object yields
    /// `Unknown`, because it says nothing about the other blocks of the batch.
    async fn presence_of(&self, cid: &Cid) -> Result<Presence> {
        let key = key_of_cid(cid);
        let fail = |error| self.fail(&format!("check for block {cid} in"), error);
        let is_inconclusive =
            |error: &BackendError| matches!(error.kind, ErrorKind::Corrupt | ErrorKind::Other);

        let mut result = self.object_presence(&key).await.map_err(fail);
        if result.as_ref().is_err_and(is_inconclusive) {
            // Retry once to distinguish a transient error from a problem with this object.
            result = self.object_presence(&key).await.map_err(fail);
        }

        match result {
            Err(error) if is_inconclusive(&error) => {
                tracing::debug!(%error, %cid, "cannot determine whether the block is stored");
                Ok(Presence::Unknown)
            }
            result => result,
        }
    }

    /// Returns whether an object exists and is durable.
    async fn object_presence(&self, key: &str) -> Result<Presence, opendal::Error> {
        let Some(len) = self.length(key).await? else { return Ok(Presence::Absent) };
        match &self.store.extension {
            Some(extension) if !extension.make_durable(key).await? => Ok(Presence::Unknown),
            _ => Ok(Presence::Present(len)),
        }
    }

    /// Returns whether each block's object exists. A block is also `Absent` if the whole bucket is
    /// gone.
    pub(crate) async fn presence_without_marker_check(
        &self,
        cids: &[Cid],
    ) -> Result<Vec<Presence>> {
        if self.has_only_packs().await? {
            return Ok(vec![Presence::Absent; cids.len()]);
        }
        let requests: Vec<_> = cids.iter().map(|cid| self.presence_of(cid)).collect();
        stream::iter(requests).buffered(CONCURRENCY).try_collect().await
    }

    /// Returns whether each block is stored. Reports none as `Absent` unless the marker is intact.
    pub(crate) async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let presence = self.presence_without_marker_check(cids).await?;
        // Check after the lookups: `Absent` is valid only if the backend still exists.
        if self.store.is_filesystem || presence.contains(&Presence::Absent) {
            self.check().await?;
        }
        Ok(presence)
    }

    /// Deletes blocks, up to 1,000 per request where the store supports batches.
    pub(crate) async fn delete_all(&self, cids: &[Cid]) -> Result<()> {
        let distinct: BTreeSet<&Cid> = cids.iter().collect();
        if distinct.is_empty() || self.has_only_packs().await? {
            return Ok(());
        }

        let keys: Vec<String> = distinct.iter().map(|cid| key_of_cid(cid)).collect();
        let fail = |error| self.fail("remove blocks from", error);
        let mut lengths = Vec::new();
        if self.counter.is_enabled() {
            let requests: Vec<_> = keys.iter().map(|key| self.length(key)).collect();
            lengths =
                stream::iter(requests).buffered(CONCURRENCY).try_collect().await.map_err(fail)?;
        }

        match self.remove(keys.clone()).await {
            // A missing object counts as deleted, but a missing bucket is an error.
            Err(error) if is_missing(&error) => self.check().await?,
            other => other.map_err(fail)?,
        }

        for (key, len) in keys.iter().zip(lengths) {
            self.counter.record_delete(key, len.unwrap_or(0));
        }
        Ok(())
    }

    /// Deletes objects, in batches where the store supports them.
    pub(crate) async fn remove(&self, keys: Vec<String>) -> Result<(), opendal::Error> {
        let operator = &self.store.blocks;
        let mut rest = keys.as_slice();
        let mut max_len = self.max_batch_len.load(Ordering::Relaxed);
        while self.store.tags == VersionTags::Etags && !rest.is_empty() {
            let (batch, later) = rest.split_at(max_len.min(rest.len()));
            match operator.delete_iter(batch.to_vec()).await {
                Ok(()) => {
                    self.max_batch_len.fetch_min(max_len, Ordering::Relaxed);
                    rest = later;
                }
                Err(error) if batch.len() > MIN_REFUSED_BATCH_LEN && may_be_too_large(&error) => {
                    max_len = batch.len() / 2;
                }
                // Not every store, or type of Azure account, accepts batches.
                Err(error) if may_be_unsupported(&error) => break,
                Err(error) => return Err(error),
            }
        }

        // GCS counts each call in a batch separately, and fake-gcs-server does not support batches.
        let requests: Vec<_> = rest.iter().map(|key| operator.delete(key)).collect();
        let results: Vec<_> = stream::iter(requests).buffer_unordered(CONCURRENCY).collect().await;
        let (not_found_errors, other_errors): (Vec<_>, Vec<_>) =
            results.into_iter().filter_map(Result::err).partition(is_missing);
        // Every delete was attempted. Report other errors first, then `NotFound`, which may mean
        // that the whole backend is gone.
        match other_errors.into_iter().chain(not_found_errors).next() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Returns one page of blocks, ordered by shard and then by CID string. The cursor is the last
    /// CID of the previous page.
    pub(crate) async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        let fail = |error| self.fail("list the blocks of", error);
        let limit = limit.clamp(1, PAGE_MAX);
        if let Some(cid_text) = from
            && cid_text.parse::<Cid>().is_err()
        {
            return Err(check::invalid_cursor(cid_text));
        }

        let mut page = ListPage::default();
        let listing =
            self.paused_listings.list_after(&self.store.blocks, BLOCKS, from.map(key_of), limit);
        let mut listing = listing.await.map_err(fail)?;
        while let Some(entry) = listing.next().await.map_err(fail)? {
            let key = entry.path();
            let Some(cid) = parse_block_key(key) else {
                tracing::debug!(key = printable(key), "ignoring an object that is not a block");
                continue;
            };

            page.blocks.push((cid, entry.metadata().content_length()));
            if page.blocks.len() == limit {
                page.next = Some(cid.to_string());
                listing.pause(key.to_owned());
                break;
            }
        }

        Ok(page)
    }
}
