//! A pack store on IPFS: each object is an ordinary `UnixFS` file that a name points to.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quick_cache::sync::Cache;

use super::age_keys::failure;
use crate::backends::backend::{Backend, Presence};
use crate::backends::check;
use crate::backends::error::{BackendError, ErrorKind, Result};
use crate::backends::layout::pack::{HeadState, PackStore, Tag, is_pack};
use crate::content::{Node, Profile, import_file, parse_node};
use crate::types::{Block, Cid, cid};

/// The prefix of the objects' names. A pack's name ends in `.<length>`, so a listing needs no reads.
const PREFIX: &str = "cairn-packs/";
const HEAD: &str = "head";
const CACHED: usize = 4096;
const CONCURRENCY: usize = 8;

/// The leaves of a file, with their lengths.
type Leaves = Arc<[(Cid, u64)]>;

/// A [`PackStore`] over a backend that stores only blocks and names.
pub(super) struct UnixfsStore {
    backend: Arc<dyn Backend>,
    /// The roots of packs, which never change.
    roots: Cache<String, Cid>,
    leaves: Cache<Cid, Leaves>,
    values: Cache<Cid, Cid>,
}

/// Maps a missing or damaged block to `None`.
fn unless_lost<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) => Ok(None),
        result => result.map(Some),
    }
}

/// Splits a stored name into a pack's name and its length.
fn pack_of(stored: &str) -> Option<(&str, u64)> {
    let (name, len) = stored.strip_prefix(PREFIX)?.rsplit_once('.')?;
    let len = len.parse().ok()?;
    is_pack(name).then_some((name, len))
}

impl UnixfsStore {
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        let roots = Cache::new(CACHED);
        let leaves = Cache::new(CACHED);
        let values = Cache::new(CACHED);
        Self { backend, roots, leaves, values }
    }

    /// Returns the root of the file that the name `stored` points to.
    async fn target(&self, stored: &str) -> Result<Option<Cid>> {
        let names = self.backend.names(stored).await?;
        Ok(names.into_iter().find(|(name, _)| name == stored).map(|(_, root)| root))
    }

    /// Returns the stored name and the root of an object.
    async fn find(&self, name: &str) -> Result<Option<(String, Cid)>> {
        let exact = format!("{PREFIX}{name}");
        let is_match =
            |stored: &str| stored == exact || pack_of(stored).is_some_and(|(pack, _)| pack == name);
        Ok(self.backend.names(&exact).await?.into_iter().find(|(stored, _)| is_match(stored)))
    }

    async fn block(&self, cid: Cid) -> Result<Option<Bytes>> {
        let block =
            unless_lost(self.backend.get(&cid, None).await)?.map(|data| Block { cid, data });
        Ok(block.filter(Block::is_intact).map(|block| block.data))
    }

    /// Returns the leaves of an object, or `None` if its root is lost. One node can link 1 GiB.
    async fn leaves(&self, root: Cid) -> Result<Option<Leaves>> {
        if let Some(leaves) = self.leaves.get(&root) {
            return Ok(Some(leaves));
        }

        let leaves: Leaves = if root.codec() == cid::RAW {
            match self.backend.presence(&[root]).await?.first() {
                Some(Presence::Present(len)) => [(root, *len)].into(),
                Some(Presence::Absent) => return Ok(None),
                _ => {
                    let text = format!("{} cannot tell whether it has {root}", self.location());
                    return Err(BackendError::new(ErrorKind::Unavailable, text));
                }
            }
        } else {
            match self.block(root).await?.map(|data| parse_node(&root, &data)) {
                Some(Ok(Node::File { links, .. })) => {
                    links.iter().map(|link| (link.cid, link.size)).collect()
                }
                _ => return Ok(None),
            }
        };
        self.leaves.insert(root, Arc::clone(&leaves));
        Ok(Some(leaves))
    }

    /// Reads a range of a file, and says whether all its leaves were there. A lost leaf reads as
    /// zeros, which fail authentication like any other damage.
    async fn read_file(&self, root: Cid, range: &Range<u64>) -> Result<(Bytes, bool)> {
        let Some(leaves) = self.leaves(root).await? else { return Ok((Bytes::new(), false)) };
        let mut reads = Vec::new();
        let mut start = 0;
        for (cid, len) in leaves.iter().copied() {
            let within = |offset: u64| offset.saturating_sub(start).min(len);
            let part = within(range.start)..within(range.end);
            if !part.is_empty() && len <= Block::MAX_LEN as u64 {
                reads.push(self.read_leaf(cid, len, part));
            }
            start = start.saturating_add(len);
        }

        let parts: Vec<_> = stream::iter(reads).buffered(CONCURRENCY).try_collect().await?;
        let (parts, found): (Vec<Bytes>, Vec<bool>) = parts.into_iter().unzip();
        Ok((parts.concat().into(), !found.contains(&false)))
    }

    async fn read_leaf(&self, cid: Cid, len: u64, part: Range<u64>) -> Result<(Bytes, bool)> {
        let size = part.end - part.start;
        let read = unless_lost(self.backend.get(&cid, (size < len).then_some(part)).await)?;
        Ok(read.map_or_else(|| (vec![0; size as usize].into(), false), |data| (data, true)))
    }

    /// Stores a file and points a name at it. Then deletes the file that it replaces.
    async fn store(&self, stored: &str, bytes: Bytes) -> Result<Cid> {
        check::name(stored)?;
        let split = move || {
            let mut blocks = Vec::new();
            let link = import_file(&Profile::UNIXFS_V1_2025, &mut &bytes[..], &mut |cid, data| {
                blocks.push(Block { cid, data });
                Ok(())
            });
            link.map(|link| (link.cid, blocks))
        };

        let split = tokio::task::spawn_blocking(split).await.map_err(failure)?;
        let (root, blocks) = split.map_err(failure)?;
        let old = self.target(stored).await?;
        self.backend.put_many(&blocks).await?;
        self.backend.put_name(stored, &root).await?;
        if let Some(old) = old.filter(|old| *old != root) {
            self.delete_file(old).await?;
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
        self.backend.delete_many(&leaves.iter().map(|(cid, _)| *cid).collect::<Vec<_>>()).await
    }

    /// Deletes a name and its file.
    pub async fn remove(&self, stored: &str) -> Result<()> {
        let root = self.target(stored).await?;
        self.backend.delete_name(stored).await?;
        match root {
            Some(root) => self.delete_file(root).await,
            None => Ok(()),
        }
    }

    /// Stores the value of a name as a file, because an encrypted value does not fit into a pin.
    pub async fn put_value(&self, name: &str, value: &Cid) -> Result<()> {
        let root = self.store(name, format!("{value}\n").into()).await?;
        self.values.insert(root, *value);
        Ok(())
    }

    async fn value(&self, name: String, root: Cid) -> Result<Option<(String, Cid)>> {
        if let Some(value) = self.values.get(&root) {
            return Ok(Some((name, value)));
        }

        let (root, text) = match self.block(root).await? {
            Some(text) => (root, Some(text)),
            // The name may have been replaced or deleted since the listing.
            None => match self.target(&name).await? {
                Some(root) => (root, self.block(root).await?),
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
        let reads: Vec<_> = names.map(|(name, root)| self.value(name, root)).collect();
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
        self.store(&format!("{PREFIX}{name}{suffix}"), bytes).await.map(drop)
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let range = range.unwrap_or(0..u64::MAX);
        let mut root = self.roots.get(name);
        let mut data = Bytes::new();
        // If blocks are missing, the object may have been replaced or deleted meanwhile.
        for _ in 0..3 {
            if let Some(root) = root {
                let is_whole;
                (data, is_whole) = self.read_file(root, &range).await?;
                if is_whole {
                    break;
                }
            }

            let Some((_, current)) = self.find(name).await? else { return Ok(None) };
            if root.replace(current) == Some(current) {
                break;
            }
        }

        if let Some(root) = root
            && is_pack(name)
        {
            self.roots.insert(name.to_owned(), root);
        }
        Ok(Some(data))
    }

    async fn length(&self, name: &str) -> Result<Option<u64>> {
        let Some((stored, root)) = self.find(name).await? else { return Ok(None) };
        if let Some((_, len)) = pack_of(&stored) {
            return Ok(Some(len));
        }
        Ok(self.leaves(root).await?.map(|leaves| leaves.iter().map(|(_, len)| len).sum()))
    }

    /// Every page lists all names.
    fn page(&self) -> usize {
        1 << 20
    }

    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>> {
        let names = self.backend.names(PREFIX).await?;
        let packs = names.iter().filter_map(|(stored, _)| pack_of(stored));
        let later = packs.filter(|(name, _)| *name > after).take(limit);
        Ok(later.map(|(name, len)| (name.to_owned(), len)).collect())
    }

    async fn delete(&self, names: &[String]) -> Result<()> {
        for name in names {
            self.roots.remove(name);
            if let Some((stored, _)) = self.find(name).await? {
                self.remove(&stored).await?;
            }
        }
        Ok(())
    }

    async fn head(&self, known: Option<&Tag>) -> Result<HeadState> {
        let Some((_, root)) = self.find(HEAD).await? else { return Ok(HeadState::None) };
        let tag = Tag(root.to_string());
        if known == Some(&tag) {
            return Ok(HeadState::Same);
        }
        Ok(self.read(HEAD, None).await?.map_or(HeadState::None, |head| HeadState::Is(head, tag)))
    }

    /// IPFS has no conditional write, so this relies on fencing through names, as SFTP does.
    async fn swap(&self, before: Option<&Tag>, head: Bytes) -> Result<bool> {
        if self.find(HEAD).await?.map(|(_, root)| Tag(root.to_string())).as_ref() != before {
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
