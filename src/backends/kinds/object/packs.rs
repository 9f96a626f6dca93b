//! Stores packs in an object store, as `packs/<name>`.
//!
//! A pack never changes, so it is written without preconditions. The head is replaced with a
//! conditional write (`If-Match`), which succeeds only if the head still has the version tag that
//! the writer read.
//!
//! On a store without version tags or conditional writes, the head is compared and then
//! overwritten. Two writers could race between those steps, which is left to fencing: a writer
//! learns from the backend's names that another has replaced it.
//!
//! A deleted bucket responds like a missing object. A read therefore reports a missing pack or head
//! only after checking the marker.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use opendal::options::{ReadOptions, WriteOptions};

use super::bucket::Bucket;
use super::capacity::refuse_beyond_capacity;
use super::error::http_status::{CONFLICT, NOT_FOUND, NOT_IMPLEMENTED, PRECONDITION_FAILED};
use super::error::{is_archived, is_broken, status_of};
use super::store::{CONCURRENCY, VersionTags};
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::{HeadState, MAX_REQUEST_BYTES, PackStore, Tag, is_pack};

pub(crate) const PACKS: &str = "packs/";
const HEAD: &str = "packs/head";
/// A copy of the latest head, written first on stores that cannot replace an object atomically.
const NEXT_HEAD: &str = "packs/head.next";
/// Maximum number of bytes fetched by one request. It exceeds the largest read of the pack layout,
/// because a range of an encrypted pack is extended at both ends to whole chunks of 64 KiB.
pub(super) const READ_PART_BYTES: u64 = MAX_REQUEST_BYTES + (132 << 10);

/// Maximum number of attempts to read a head that other writers keep replacing.
const HEAD_READ_ATTEMPTS: usize = 8;

pub(super) fn is_missing(error: &opendal::Error) -> bool {
    error.kind() == opendal::ErrorKind::NotFound
}

/// A [`PackStore`] on the `packs/` prefix of a backend.
pub struct Packs {
    pub(super) bucket: Arc<Bucket>,
}

impl Packs {
    fn fail(&self, action: &str, name: &str, error: opendal::Error) -> BackendError {
        self.bucket.fail(&format!("{action} {PACKS}{name} in"), error)
    }
}

#[async_trait]
impl PackStore for Packs {
    fn location(&self) -> String {
        self.bucket.store.description.location.clone()
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        let len = bytes.len() as u64;
        let store = &self.bucket.store;
        // The storage class of `blocks` would bill a small pack as a larger one.
        let operator = if len < store.min_class_bytes { &store.small } else { &store.blocks };
        // No precondition is needed: a pack with this name always has the same content.
        match operator.write(&format!("{PACKS}{name}"), bytes).await {
            Ok(_) => Ok(()),
            // The upload may have succeeded before the response was lost.
            Err(error) if status_of(&error).is_none() && is_broken(&error) => {
                match self.length(name).await? {
                    Some(stored_len) if stored_len == len => Ok(()),
                    _ => Err(self.fail("write", name, error)),
                }
            }
            Err(error) => Err(self.fail("write", name, error)),
        }
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let range = match range {
            Some(range) => range,
            None => match self.length(name).await? {
                Some(len) => 0..len,
                None => return Ok(None),
            },
        };

        // Responses are buffered in memory and limited in size, so split the range.
        let starts = (range.start..range.end).step_by(READ_PART_BYTES as usize);
        let requests: Vec<_> = starts
            .map(|start| self.read_part(name, start..range.end.min(start + READ_PART_BYTES)))
            .collect();
        let responses: Vec<Option<Bytes>> =
            stream::iter(requests).buffered(CONCURRENCY).try_collect().await?;
        let Some(mut parts) = responses.into_iter().collect::<Option<Vec<Bytes>>>() else {
            return Ok(None);
        };
        Ok(Some(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() }))
    }

    async fn length(&self, name: &str) -> Result<Option<u64>> {
        match self.bucket.store.blocks.stat(&format!("{PACKS}{name}")).await {
            Ok(metadata) => Ok(Some(metadata.content_length())),
            Err(error) if is_missing(&error) => self.bucket.check().await.map(|()| None),
            Err(error) if is_archived(&error) && is_pack(name) => Ok(None),
            Err(error) => Err(self.fail("ask for", name, error)),
        }
    }

    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>> {
        let fail = |error| self.bucket.fail("list the packs of", error);
        let start = Some(format!("{PACKS}{after}"));
        let listing =
            self.bucket.paused_listings.list_after(&self.bucket.store.blocks, PACKS, start, limit);
        let mut listing = listing.await.map_err(fail)?;
        let mut page = Vec::new();
        while let Some(entry) = listing.next().await.map_err(fail)? {
            let name = entry.path().strip_prefix(PACKS).unwrap_or_default();
            if !is_pack(name) || name <= after {
                continue;
            }
            page.push((name.to_owned(), entry.metadata().content_length()));
            if page.len() == limit {
                listing.pause(entry.path().to_owned());
                break;
            }
        }

        // A deleted bucket may look empty, so check the marker at the end of the listing, which is
        // always a short page. On a filesystem, any page could come from the wrong disk.
        if page.len() < limit || self.bucket.store.is_filesystem {
            self.bucket.check().await?;
        }
        Ok(page)
    }

    async fn delete(&self, names: &[String]) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        let keys: Vec<String> = names.iter().map(|name| format!("{PACKS}{name}")).collect();
        self.bucket.check_marker_if_filesystem().await?;
        match self.bucket.remove(keys).await {
            Err(error) if is_missing(&error) => self.bucket.check().await,
            other => other.map_err(|error| self.bucket.fail("remove packs from", error)),
        }
    }

    async fn head(&self, known: Option<&Tag>) -> Result<HeadState> {
        if self.bucket.store.tags == VersionTags::None {
            return Ok(HeadState::of(self.read_head_or_copy().await?, known));
        }

        // The tag and the data must belong to the same version. Retry if the head changes between
        // the two requests.
        for _ in 0..HEAD_READ_ATTEMPTS {
            let metadata = match self.bucket.store.small.stat(HEAD).await {
                Err(error) if is_missing(&error) => {
                    return self.bucket.check().await.map(|()| HeadState::None);
                }
                other => other.map_err(|error| self.fail("ask for", "head", error))?,
            };

            let tags = self.bucket.store.tags;
            let tag = tags.of(&metadata);
            if let Some(Tag(known_tag)) = known
                && tag.as_ref() == Some(known_tag)
            {
                return Ok(HeadState::Same);
            }

            if metadata.content_length() > READ_PART_BYTES {
                // A head this large, which only release 00105881 wrote, takes several requests that
                // cannot be tied to one version. Check afterwards that its tag has not changed.
                let whole_object = None;
                let data = self.read("head", whole_object).await?;
                let latest = self.bucket.store.small.stat(HEAD).await;
                let is_unchanged = latest.is_ok_and(|latest| tags.of(&latest) == tag);
                if is_unchanged && let Some(data) = data {
                    return Ok(HeadState::Is(data, Tag(tag.unwrap_or_default())));
                }
                continue;
            }

            let options = tags.read(tag.clone());
            match self.bucket.store.small.read_options(HEAD, options).await {
                Ok(data) => {
                    return Ok(HeadState::Is(data.to_bytes(), Tag(tag.unwrap_or_default())));
                }
                // The head has changed since the `stat`.
                Err(error)
                    if is_missing(&error) || status_of(&error) == Some(PRECONDITION_FAILED) => {}
                Err(error) => return Err(self.fail("read", "head", error)),
            }
        }

        let message = format!("{HEAD} in {} keeps changing", self.location());
        Err(BackendError::new(ErrorKind::Other, message))
    }

    async fn swap(&self, expected: Option<&Tag>, head: Bytes) -> Result<bool> {
        let bucket = &self.bucket;
        if bucket.store.tags == VersionTags::None && expected.is_some() {
            return self.compare_and_overwrite_head(expected, head).await;
        }

        // An empty tag means that the store returned the head without a version.
        let can_compare = expected.is_none_or(|Tag(tag)| !tag.is_empty());
        if bucket.is_conditional() && can_compare {
            let if_absent = WriteOptions { if_not_exists: true, ..WriteOptions::default() };
            let written = match expected {
                None => bucket.overwrite(HEAD, &head, if_absent).await,
                Some(Tag(tag)) => bucket.replace_if_unchanged(HEAD, &head, tag).await,
            };
            let Err(error) = written else { return Ok(true) };
            match status_of(&error) {
                Some(NOT_IMPLEMENTED) => bucket.disable_conditions(),
                // The head may already be ours, if an earlier attempt succeeded but its response
                // was lost.
                Some(NOT_FOUND | CONFLICT | PRECONDITION_FAILED) => {
                    return self.stored_head_equals(&head).await;
                }
                None if is_broken(&error) && self.stored_head_equals(&head).await? => {
                    return Ok(true);
                }
                _ => return Err(self.fail("write", "head", error)),
            }
        }

        // Without conditional writes, compare first, and rely on fencing through names for the
        // remaining race. See `src/docs/design/storage.md`.
        if can_compare && let HeadState::Is(stored, _) = self.head(expected).await? {
            return Ok(stored == head);
        }

        let written = bucket.overwrite(HEAD, &head, WriteOptions::default()).await;
        written.map(|()| true).map_err(|error| self.fail("write", "head", error))
    }

    async fn repair_marker(&self, min_format: u32) -> Result<bool> {
        self.bucket.repair_marker(min_format).await
    }

    fn hold(&self, bytes: u64) {
        self.bucket.counter.set_packed_bytes(bytes);
    }

    async fn refuse_beyond_capacity(&self, additional_bytes: u64) -> Result<()> {
        refuse_beyond_capacity(&self.bucket, additional_bytes).await
    }
}

impl Packs {
    /// Reads the head, falling back to [`NEXT_HEAD`]. On stores without atomic replacement, the
    /// head is briefly missing during an overwrite, and stays missing after a crash.
    async fn read_head_or_copy(&self) -> Result<Option<Bytes>> {
        // Read the head a second time, in case a concurrent writer was replacing it.
        let keys: &[&str] =
            if self.bucket.store.is_filesystem { &[HEAD] } else { &[HEAD, NEXT_HEAD, HEAD] };
        for key in keys {
            match self.bucket.store.small.read(key).await {
                Ok(data) => return Ok(Some(data.to_bytes())),
                Err(error) if is_missing(&error) => {}
                Err(error) => return Err(self.fail("read", "head", error)),
            }
        }
        self.bucket.check().await.map(|()| None)
    }

    /// Compares and replaces the head non-atomically. In a race the last writer wins, so this
    /// relies on fencing through names.
    async fn compare_and_overwrite_head(
        &self,
        expected: Option<&Tag>,
        head: Bytes,
    ) -> Result<bool> {
        let stored = self.read_head_or_copy().await?;
        let stored_tag = stored.as_deref().map(Tag::of);
        if stored_tag.as_ref() != expected {
            // An earlier attempt may have stored this very head, which counts as success.
            return Ok(stored == Some(head));
        }

        let is_atomic = self.bucket.store.is_on_chain || self.bucket.store.is_filesystem;
        let keys: &[&str] = if is_atomic { &[HEAD] } else { &[NEXT_HEAD, HEAD] };
        for key in keys {
            let written = self.bucket.overwrite(key, &head, WriteOptions::default()).await;
            written.map_err(|error| self.fail("write", "head", error))?;
        }
        Ok(true)
    }

    /// Downloads one range of a pack, truncated to the pack's length.
    async fn read_part(&self, name: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        let options = ReadOptions { range: range.into(), ..ReadOptions::default() };
        match self.bucket.store.blocks.read_options(&format!("{PACKS}{name}"), options).await {
            Ok(data) => Ok(Some(data.to_bytes())),
            Err(error) if is_missing(&error) => {
                // A deleted bucket produces the same response.
                self.bucket.check().await.map(|()| None)
            }
            Err(error) if is_archived(&error) && is_pack(name) => Ok(None),
            Err(error) => Err(self.fail("read", name, error)),
        }
    }

    /// Returns whether the stored head equals `candidate`.
    async fn stored_head_equals(&self, candidate: &Bytes) -> Result<bool> {
        let known_tag = None;
        Ok(matches!(self.head(known_tag).await?, HeadState::Is(stored, _) if stored == *candidate))
    }
}
