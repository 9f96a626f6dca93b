//! The [`PackStore`] trait: the object storage underneath the pack layout.
//!
//! Each version of the head has a *tag*, with which a reader skips an unchanged head and a writer
//! detects a concurrent change.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::cid;

use crate::error::Result;
use crate::layout::pack_layout::PackHealth;

/// An opaque object version, such as an `ETag`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Tag(pub String);

impl Tag {
    /// Derives a tag from the content, for stores without object versions.
    pub fn of(bytes: &[u8]) -> Self {
        Self(cid::of_raw(bytes).to_string())
    }
}

/// Result of a conditional read of the head.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HeadState {
    /// The head does not exist.
    None,
    /// The head still has the caller's tag.
    Same,
    /// The head's current content and tag.
    Is(Bytes, Tag),
}

impl HeadState {
    /// Builds the result for a store whose tags are derived from the content.
    pub fn of(head: Option<Bytes>, known: Option<&Tag>) -> Self {
        let Some(head) = head else { return Self::None };
        let tag = Tag::of(&head);
        if known == Some(&tag) { Self::Same } else { Self::Is(head, tag) }
    }
}

/// A bucket prefix or directory of named objects. One object, the head, is updated by
/// compare-and-swap.
#[async_trait]
pub(crate) trait PackStore: Send + Sync + 'static {
    /// Returns the address for messages.
    fn location(&self) -> String;

    /// Stores an object atomically and durably, replacing any with the same name. A name always
    /// denotes the same content.
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()>;

    /// Like [`PackStore::put`] for a pack, but a power cut during the call may leave it torn. It is
    /// then *provisional*, and must be verified before it counts.
    async fn put_provisionally(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.put(name, bytes).await
    }

    /// Returns whether a pack is provisional, after waiting for the end of its put.
    async fn is_provisional(&self, _name: &str) -> Result<bool> {
        Ok(false)
    }

    /// Turns a provisional pack into an ordinary one, or hides it if it was found to be damaged.
    async fn settle(&self, _name: &str, _health: PackHealth) -> Result<()> {
        Ok(())
    }

    /// Reads an object, or a range that may extend past its end. Returns `None` if the object does
    /// not exist.
    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>>;

    /// Returns an object's length, or `None` if it does not exist.
    async fn length(&self, name: &str) -> Result<Option<u64>>;

    /// Returns the preferred page size for [`PackStore::list`].
    fn page(&self) -> usize {
        1000
    }

    /// Returns up to `limit` packs whose names sort after `after`, in order, with their lengths.
    /// Only the last page may be short.
    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>>;

    /// Deletes objects, ignoring those that do not exist.
    async fn delete(&self, names: &[String]) -> Result<()>;

    /// Reads the head, skipping the transfer if its tag is still `known`.
    async fn head(&self, known: Option<&Tag>) -> Result<HeadState>;

    /// Replaces the head if its tag is `expected`, or creates it if `expected` is `None`. Returns
    /// `false` on a conflict.
    async fn swap(&self, expected: Option<&Tag>, head: Bytes) -> Result<bool>;

    /// Rewrites each copy of the backend's marker that is missing or damaged, or has a format below
    /// `min_format`. Returns whether any copy needed that.
    async fn repair_marker(&self, _min_format: u32) -> Result<bool> {
        Ok(false)
    }

    /// Reports the total size of all packs, so that the backend can include it in its usage.
    fn hold(&self, bytes: u64);

    /// Fails with `Full` if storing `additional_bytes` would exceed `capacity=`.
    async fn refuse_beyond_capacity(&self, additional_bytes: u64) -> Result<()>;
}

/// Reads a pack's content, whether or not it is stored in an encoded form.
#[async_trait]
pub(super) trait PackReader: Sync {
    /// Like [`PackStore::read`] of a range.
    async fn read_content(&self, pack: &str, range: Range<u64>) -> Result<Option<Bytes>>;
}
