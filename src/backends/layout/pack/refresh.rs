//! Brings the local index of a [`PackBackend`] up to date with the head and the packs' labels.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::backend::{ATTEMPTS_MAX, CONCURRENCY, CachedHead, HEAD, PackBackend, encode, local};
use super::format::PackFormat;
use super::head::{HEAD_MAX, Head, Positions, decode_dead};
use super::label::{BLOCKS_MAX, Label, NEWER, Read};
use super::name::{before, is_encoded, is_pack};
use super::store::HeadState;
use crate::backends::backend::Backend;
use crate::backends::error::{BackendError, ErrorKind};
use crate::runtime::progress;

impl PackBackend {
    /// Loads the index on first use. A writer also creates the head if it is missing, because
    /// checking a missing head costs more than revalidating a cached one.
    pub(super) async fn ready(&self) -> Result<(), BackendError> {
        let open = || async {
            self.refresh(true).await?;
            let known = self.known.lock().await.clone();
            let new = known.is_some_and(|known| known.tag.is_none());
            if new && self.limits.block.is_some() && !self.capabilities().read_only {
                let head = encode(&Head::new())?;
                // If another writer wins the race, its head is read on the next refresh.
                self.pack_store.swap(None, head).await?;
            }
            Ok(())
        };
        self.opened.get_or_try_init(open).await.map(drop)
    }

    /// Fetches the current head and applies it to the index.
    pub(super) async fn refresh_head(&self) -> Result<CachedHead, BackendError> {
        let mut known = self.known.lock().await;
        for attempt in 1..=ATTEMPTS_MAX {
            let before = known.as_ref().and_then(|known| known.tag.as_ref());
            let (mut head, tag) = match self.pack_store.head(before).await? {
                HeadState::None => (Head::new(), None),
                HeadState::Same => match known.as_ref() {
                    Some(known) => return Ok(known.clone()),
                    None => continue,
                },
                HeadState::Is(bytes, _) if bytes.len() > HEAD_MAX => {
                    return Err(self.damaged(HEAD, "it is too long"));
                }
                HeadState::Is(bytes, tag) => {
                    let head = Head::decode(&bytes);
                    (head.map_err(|why| self.damaged(HEAD, &why))?, Some(tag))
                }
            };
            let is_last = attempt == ATTEMPTS_MAX;
            let Some(dead) = self.read_dead(&mut head, is_last).await? else { continue };
            let retired = head.retired.keys().cloned().collect();
            let now = known.insert(CachedHead { head, tag, dead });
            self.index.set_dead(&now.dead, retired);
            return Ok(now.clone());
        }
        Err(self.contended())
    }

    /// Reads all dead lists that `head` names. Returns `None` if one is missing, which means that
    /// the head has been replaced.
    ///
    /// An encrypted backend must survive tampering, so it drops a list that is damaged, or still
    /// missing at the last attempt. Garbage collection deletes those blocks again.
    async fn read_dead(
        &self,
        head: &mut Head,
        is_last_attempt: bool,
    ) -> Result<Option<Positions>, BackendError> {
        let mut dead = Positions::new();
        let may_drop = self.encoding.encryption.is_some();
        let reads: Vec<_> = head.dead.iter().map(|name| self.pack_store.read(name, None)).collect();
        let lists: Vec<Option<Bytes>> =
            stream::iter(reads).buffered(CONCURRENCY).try_collect().await?;
        for (name, list) in std::mem::take(&mut head.dead).into_iter().zip(lists) {
            let decoded = match list {
                Some(list) => decode_dead(&name, &list, BLOCKS_MAX as u32, &mut dead),
                None if may_drop && is_last_attempt => Err("it is missing".into()),
                None => return Ok(None),
            };
            match decoded {
                Ok(()) => head.dead.push(name),
                Err(why) if may_drop => tracing::warn!(list = name, why, "dropping a dead list"),
                Err(why) => return Err(self.damaged(&name, &why)),
            }
        }
        Ok(Some(dead))
    }

    /// Updates the index from the store's listing: every pack if `all`, otherwise only recent ones.
    ///
    /// The head is read first. Replacement packs are written before the head retires the originals,
    /// so the listing that follows includes them.
    pub(super) async fn refresh(&self, all: bool) -> Result<(), BackendError> {
        self.refresh_head().await?;
        if let Some(only) = self.only.get() {
            if let Some(name) = only
                && let Some(len) = self.pack_store.length(name).await?
            {
                self.load_pack(name, len).await?;
            }
            return Ok(());
        }
        let newest = if all { None } else { self.index.newest() };
        let mut after = newest.as_deref().map(before).unwrap_or_default();
        let mut seen = BTreeSet::new();
        loop {
            let page = self.pack_store.list(&after, self.pack_store.page()).await?;
            let Some((last, _)) = page.last() else { break };
            after.clone_from(last);
            let ended = page.len() < self.pack_store.page();
            let new: Vec<_> = page
                .iter()
                .filter(|(name, _)| is_pack(name) && !self.index.is_known(name))
                .map(|(name, len)| self.load_pack(name, *len))
                .collect();
            let loaded = stream::iter(new).buffer_unordered(CONCURRENCY);
            loaded.map_ok(|()| progress::report()).try_collect::<()>().await?;
            seen.extend(page.into_iter().map(|(name, _)| name));
            if ended {
                break;
            }
        }
        if all {
            // A listing can be stale, or older than an upload, so ask for each pack that it omits.
            let known = self.index.packs().into_iter().map(|(name, _)| name);
            self.there(known.filter(|name| !seen.contains(name)).collect()).await?;
            if let Err(error) = self.index.keep() {
                tracing::warn!(%error, "cannot save the pack index");
            }
        }
        self.pack_store.hold(self.index.bytes());
        Ok(())
    }

    /// Indexes a pack from its label. If the label is damaged, scans the pack and indexes the
    /// blocks that can be recovered.
    async fn load_pack(&self, name: &str, len: u64) -> Result<(), BackendError> {
        if is_encoded(name) {
            return match self.encoded(name, len).label(self.id).await {
                Ok(Some(label)) => self.index.add(name, len, &label).map_err(|error| local(&error)),
                Err(error) if error.kind == ErrorKind::Corrupt => {
                    tracing::warn!(%error, "ignoring a pack");
                    Ok(())
                }
                other => other.map(drop),
            };
        }
        let form = PackFormat::of(name);
        let mut wanted = form.label_read_len().min(len);
        let mut why = "it is truncated".to_owned();
        for _ in 0..3 {
            let part = self.pack_store.read(name, Some(form.part(wanted, len))).await?;
            let Some(part) = part else { return Ok(()) };
            match form.read_label(&part, len) {
                Ok(Read::Whole(mut label)) => {
                    let is_there = |row: &&super::label::Row| form.is_within(row, len);
                    let there = label.rows.iter().take_while(is_there).count();
                    if there < label.rows.len() {
                        tracing::warn!(pack = name, "truncated pack; ignoring missing blocks");
                        label.rows.truncate(there);
                    }
                    return self.index.add(name, len, &label).map_err(|error| local(&error));
                }
                Ok(Read::More(more)) if more <= len && more > wanted => wanted = more,
                Ok(Read::More(_)) => break,
                Err(wrong) => {
                    why = wrong;
                    break;
                }
            }
        }
        let newer = why.ends_with(NEWER);
        let whole = if newer { None } else { self.pack_store.read(name, None).await? };
        let found = whole.map(|bytes| form.scan(self.id, &bytes));
        let label: Option<Label> = found.filter(|label| !label.rows.is_empty());
        let found = label.as_ref().map_or(0, |label| label.rows.len());
        tracing::warn!(pack = name, why, found, "cannot read the pack label");
        match label {
            Some(label) => self.index.add(name, len, &label).map_err(|error| local(&error)),
            None => Ok(()),
        }
    }

    /// Replaces a head that fails its checksum in two reads by the last one that was read, or else
    /// by an empty one. Blocks that become live again are deleted by the next garbage collection.
    pub(super) async fn replace_damaged_head(&self) -> Result<(), BackendError> {
        let mut known = self.known.lock().await;
        let found = self.pack_store.head(None).await?;
        let HeadState::Is(bytes, tag) = &found else { return Ok(()) };
        if Head::is_intact(bytes) || self.pack_store.head(None).await? != found {
            return Ok(());
        }
        tracing::warn!(backend = self.location(), "the pack head is damaged; rewriting it");
        let head = known.take().map_or_else(Head::new, |known| known.head);
        self.pack_store.swap(Some(tag), encode(&head)?).await.map(drop)
    }
}
