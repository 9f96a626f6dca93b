//! A pack store on IPFS: each object is an ordinary `UnixFS` file that a name points to.
//!
//! IPFS backends store only blocks and names, but encryption works on packs. Each object of the
//! pack layout is therefore imported as a file, and its root is recorded under a name that starts
//! with [`PREFIX`]. A read looks up the root, and fetches only the leaves that overlap its range.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::content::{Node, Profile, import_file, parse_node};
use cairnfs_base::types::{Block, Cid, cid};
use futures_util::{StreamExt, TryStreamExt, stream};
use quick_cache::sync::Cache;

use super::age_keys::failure;
use crate::backend::{Backend, Presence};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::{HeadState, PackStore, Tag, is_pack};

/// The prefix of the objects' names. A pack's name ends in `.<length>`, so a listing needs no
/// reads.
const PREFIX: &str = "cairn-packs/";
/// The name of the pack layout's one mutable object.
const HEAD: &str = "head";
/// The page size for listings. The backend lists all names at once, so pages are made large.
const PAGE_PACKS: usize = 1 << 20;
const CACHE_ENTRIES: usize = 4096;
const CONCURRENCY: usize = 8;
/// The number of times that a read may look up the root of an object.
const READ_ATTEMPTS: usize = 3;

/// A data block of a file.
#[derive(Clone, Copy)]
struct Leaf {
    cid: Cid,
    len: u64,
}

/// The leaves of a file, in order.
type Leaves = Arc<[Leaf]>;

/// An object's entry among the backend's names.
struct StoredObject {
    /// The full name, with [`PREFIX`] and a pack's length.
    stored_name: String,
    root: Cid,
}

/// The result of reading a range.
struct RangeData {
    data: Bytes,
    /// Whether every block of the range was found.
    is_complete: bool,
}

/// A [`PackStore`] over a backend that stores only blocks and names.
pub(super) struct UnixfsStore {
    backend: Arc<dyn Backend>,
    /// The roots of packs, which never change.
    roots: Cache<String, Cid>,
    leaves: Cache<Cid, Leaves>,
    /// The values of names, by the root of the file that holds each.
    values: Cache<Cid, Cid>,
}

/// Maps a missing or damaged block to `None`.
fn none_if_lost<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) => Ok(None),
        result => result.map(Some),
    }
}

/// Splits a stored name into a pack's name and its length.
fn split_pack_name(stored_name: &str) -> Option<(&str, u64)> {
    let (name, len) = stored_name.strip_prefix(PREFIX)?.rsplit_once('.')?;
    let len = len.parse().ok()?;
    is_pack(name).then_some((name, len))
}

impl UnixfsStore {
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        let roots = Cache::new(CACHE_ENTRIES);
        let leaves = Cache::new(CACHE_ENTRIES);
        let values = Cache::new(CACHE_ENTRIES);
        Self { backend, roots, leaves, values }
    }

    /// Returns the root of the file that `stored_name` points to.
    async fn root_of(&self, stored_name: &str) -> Result<Option<Cid>> {
        let names = self.backend.names(stored_name).await?;
        Ok(names.into_iter().find(|(name, _)| name == stored_name).map(|(_, root)| root))
    }

    /// Looks up an object among the backend's names.
    async fn find_object(&self, name: &str) -> Result<Option<StoredObject>> {
        let prefixed_name = format!("{PREFIX}{name}");
        let is_match = |stored_name: &str| {
            stored_name == prefixed_name
                || split_pack_name(stored_name).is_some_and(|(pack, _)| pack == name)
        };
        let names = self.backend.names(&prefixed_name).await?;
        let entry = names.into_iter().find(|(stored_name, _)| is_match(stored_name));
        Ok(entry.map(|(stored_name, root)| StoredObject { stored_name, root }))
    }

    /// Returns a block's data, or `None` if it is missing or damaged.
    async fn read_block(&self, cid: Cid) -> Result<Option<Bytes>> {
        let Some(data) = none_if_lost(self.backend.get(&cid, None).await)? else { return Ok(None) };
        let block = Block { cid, data };
        Ok(block.is_intact().then_some(block.data))
    }

    /// Returns the leaves of an object, or `None` if its root is lost.
    ///
    /// One node can link 1 GiB of leaves, so the root is either a leaf or links to them directly.
    async fn leaves(&self, root: Cid) -> Result<Option<Leaves>> {
        if let Some(leaves) = self.leaves.get(&root) {
            return Ok(Some(leaves));
        }

        let leaves: Leaves = if root.codec() == cid::RAW {
            match self.backend.presence(&[root]).await?.first() {
                Some(Presence::Present(len)) => [Leaf { cid: root, len: *len }].into(),
                Some(Presence::Absent) => return Ok(None),
                _ => {
                    let text = format!("{} cannot tell whether it has {root}", self.location());
                    return Err(BackendError::new(ErrorKind::Unavailable, text));
                }
            }
        } else {
            match self.read_block(root).await?.map(|data| parse_node(&root, &data)) {
                Some(Ok(Node::File { links, .. })) => {
                    links.iter().map(|link| Leaf { cid: link.cid, len: link.size }).collect()
                }
                _ => return Ok(None),
            }
        };
        self.leaves.insert(root, Arc::clone(&leaves));
        Ok(Some(leaves))
    }

    /// Reads a range of a file. A lost leaf reads as zeros, which fail authentication like any
    /// other damage.
    async fn read_file(&self, root: Cid, range: &Range<u64>) -> Result<RangeData> {
        let Some(leaves) = self.leaves(root).await? else {
            return Ok(RangeData { data: Bytes::new(), is_complete: false });
        };

        let mut reads = Vec::new();
        let mut leaf_start = 0;
        for leaf in leaves.iter().copied() {
            // Translate the range to offsets in this leaf. It is empty if they do not overlap.
            let offset_in_leaf = |offset: u64| offset.saturating_sub(leaf_start).min(leaf.len);
            let part = offset_in_leaf(range.start)..offset_in_leaf(range.end);
            if !part.is_empty() && leaf.len <= Block::MAX_LEN as u64 {
                reads.push(self.read_leaf(leaf, part));
            }
            leaf_start = leaf_start.saturating_add(leaf.len);
        }

        let parts: Vec<_> = stream::iter(reads).buffered(CONCURRENCY).try_collect().await?;
        let is_complete = parts.iter().all(|part| part.is_complete);
        let chunks: Vec<Bytes> = parts.into_iter().map(|part| part.data).collect();
        Ok(RangeData { data: chunks.concat().into(), is_complete })
    }

    async fn read_leaf(&self, leaf: Leaf, part: Range<u64>) -> Result<RangeData> {
        let size = part.end - part.start;
        let range = (size < leaf.len).then_some(part);
        Ok(match none_if_lost(self.backend.get(&leaf.cid, range).await)? {
            Some(data) => RangeData { data, is_complete: true },
            None => RangeData { data: vec![0; size as usize].into(), is_complete: false },
        })
    }

    /// Stores a file and points a name at it. Then deletes the file that it replaces.
    async fn store_file(&self, stored_name: &str, bytes: Bytes) -> Result<Cid> {
        check::name(stored_name)?;
        let split_into_blocks = move || {
            let mut blocks = Vec::new();
            let link = import_file(&Profile::UNIXFS_V1_2025, &mut &bytes[..], &mut |cid, data| {
                blocks.push(Block { cid, data });
                Ok(())
            });
            link.map(|link| (link.cid, blocks))
        };

        let imported = tokio::task::spawn_blocking(split_into_blocks).await.map_err(failure)?;
        let (root, blocks) = imported.map_err(failure)?;

        let old_root = self.root_of(stored_name).await?;
        self.backend.put_many(&blocks).await?;
        self.backend.put_name(stored_name, &root).await?;
        if let Some(old_root) = old_root
            && old_root != root
        {
            self.delete_file(old_root).await?;
        }
        Ok(root)
    }

    /// Deletes the blocks of a file. This is safe because no two objects share a block: each is
    /// ciphertext, or contains the number of its copy or its generation.
    async fn delete_file(&self, root: Cid) -> Result<()> {
        let leaves = if root.codec() == cid::RAW { None } else { self.leaves(root).await? };
        self.leaves.remove(&root);
        self.backend.delete(&root).await?;
        let Some(leaves) = leaves else { return Ok(()) };
        self.backend.delete_many(&leaves.iter().map(|leaf| leaf.cid).collect::<Vec<_>>()).await
    }

    /// Deletes a name and its file.
    pub async fn remove(&self, stored_name: &str) -> Result<()> {
        let root = self.root_of(stored_name).await?;
        self.backend.delete_name(stored_name).await?;
        match root {
            Some(root) => self.delete_file(root).await,
            None => Ok(()),
        }
    }

    /// Stores the value of a name as a file, because an encrypted value does not fit into a pin.
    pub async fn put_value(&self, name: &str, value: &Cid) -> Result<()> {
        let root = self.store_file(name, format!("{value}\n").into()).await?;
        self.values.insert(root, *value);
        Ok(())
    }

    /// Returns `name` with the value in the file at `root`, or `None` if the name has been deleted.
    /// A lost or damaged file gives the value [`cid::of_nothing`], so that the name stays listed.
    async fn read_value(&self, name: String, root: Cid) -> Result<Option<(String, Cid)>> {
        if let Some(value) = self.values.get(&root) {
            return Ok(Some((name, value)));
        }

        let (root, text) = match self.read_block(root).await? {
            Some(text) => (root, Some(text)),
            // The name may have been replaced or deleted since the listing.
            None => match self.root_of(&name).await? {
                Some(root) => (root, self.read_block(root).await?),
                None => return Ok(None),
            },
        };

        let value = text.map(|text| check::name_value(&text));
        if let Some(value) = value {
            self.values.insert(root, value);
        }
        Ok(Some((name, value.unwrap_or_else(cid::of_nothing))))
    }

    /// Lists the names that [`Self::put_value`] has stored.
    pub async fn values(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        let names = self.backend.names(prefix).await?.into_iter();
        let names = names.filter(|(name, _)| !name.starts_with(PREFIX));
        let reads: Vec<_> = names.map(|(name, root)| self.read_value(name, root)).collect();
        let values: Vec<_> = stream::iter(reads).buffered(CONCURRENCY).try_collect().await?;
        Ok(values.into_iter().flatten().collect())
    }
}

#[async_trait]
impl PackStore for UnixfsStore {
    fn location(&self) -> String {
        self.backend.location()
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        let suffix = if is_pack(name) { format!(".{}", bytes.len()) } else { String::new() };
        self.store_file(&format!("{PREFIX}{name}{suffix}"), bytes).await.map(drop)
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let range = range.unwrap_or(0..u64::MAX);
        let mut root = self.roots.get(name);
        let mut data = Bytes::new();
        // If blocks are missing, the object may have been replaced or deleted meanwhile.
        for _ in 0..READ_ATTEMPTS {
            if let Some(root) = root {
                let read = self.read_file(root, &range).await?;
                data = read.data;
                if read.is_complete {
                    break;
                }
            }

            let Some(current) = self.find_object(name).await? else { return Ok(None) };
            if root == Some(current.root) {
                // The object is unchanged, so its missing blocks are lost.
                break;
            }
            root = Some(current.root);
        }

        if let Some(root) = root
            && is_pack(name)
        {
            self.roots.insert(name.to_owned(), root);
        }
        Ok(Some(data))
    }

    async fn length(&self, name: &str) -> Result<Option<u64>> {
        let Some(StoredObject { stored_name, root }) = self.find_object(name).await? else {
            return Ok(None);
        };
        if let Some((_, len)) = split_pack_name(&stored_name) {
            return Ok(Some(len));
        }
        Ok(self.leaves(root).await?.map(|leaves| leaves.iter().map(|leaf| leaf.len).sum()))
    }

    fn page(&self) -> usize {
        PAGE_PACKS
    }

    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>> {
        let names = self.backend.names(PREFIX).await?;
        let packs = names.iter().filter_map(|(stored_name, _)| split_pack_name(stored_name));
        let later = packs.filter(|(name, _)| *name > after).take(limit);
        Ok(later.map(|(name, len)| (name.to_owned(), len)).collect())
    }

    async fn delete(&self, names: &[String]) -> Result<()> {
        for name in names {
            self.roots.remove(name);
            if let Some(object) = self.find_object(name).await? {
                self.remove(&object.stored_name).await?;
            }
        }
        Ok(())
    }

    async fn head(&self, known: Option<&Tag>) -> Result<HeadState> {
        let Some(object) = self.find_object(HEAD).await? else { return Ok(HeadState::None) };
        let tag = Tag(object.root.to_string());
        if known == Some(&tag) {
            return Ok(HeadState::Same);
        }
        let Some(head) = self.read(HEAD, None).await? else { return Ok(HeadState::None) };
        Ok(HeadState::Is(head, tag))
    }

    /// IPFS has no conditional write, so the comparison and the write are not atomic. Concurrent
    /// writers are kept apart by the volume's ownership protocol instead, as on SFTP.
    async fn swap(&self, before: Option<&Tag>, head: Bytes) -> Result<bool> {
        let current = self.find_object(HEAD).await?.map(|object| Tag(object.root.to_string()));
        if current.as_ref() != before {
            return Ok(false);
        }
        self.put(HEAD, head).await.map(|()| true)
    }

    /// The backend counts the blocks itself, and enforces its capacity.
    fn hold(&self, _: u64) {}

    async fn refuse_beyond_capacity(&self, _: u64) -> Result<()> {
        Ok(())
    }
}
