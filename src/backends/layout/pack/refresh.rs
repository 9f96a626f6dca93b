//! Brings the local index of a [`PackBackend`] up to date with the head and the packs' labels.
//!
//! Other writers may add, delete and compact packs at any time. The head says which blocks are dead
//! and which packs are retired. The store's listing shows the packs that are not indexed yet. Each
//! of those is indexed from its label.
//!
//! The head names the dead blocks indirectly, through dead lists.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::runtime::progress;
use cairnfs_base::types::error::{Error, ErrorCode, damaged};
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::Instant;

use super::backend::{
    ATTEMPTS_MAX, CONCURRENCY, CachedHead, PackBackend, PackListing, Refresh, encode, index_error,
};
use super::damage::salvage::read_around_damage;
use super::format::PackFormat;
use super::head::{HEAD_MAX, Head, Positions, decode_dead};
use super::label::{BLOCKS_MAX, Label, Read};
use super::name::is_encoded;
use super::store::{HeadState, PackStore};
use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind, Result};

/// The interval between progress messages while many labels are read.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// A head that fails its checksum in this many reads is damaged in the store, and not in transit.
const HEAD_READS: usize = 3;
/// Maximum number of reads for one label. Each read shows how many more bytes the next one needs.
const LABEL_READS: usize = 3;

/// The result of reading a pack's label from the store.
pub(super) enum StoredLabel {
    Intact(Label),
    /// The label is damaged, or has a newer format.
    Unusable(Error),
    /// The pack does not exist.
    Missing,
}

impl PackBackend {
    /// Loads the index on first use. If a call is cancelled, the next one continues its work.
    ///
    /// A writer also creates the head if it is missing, because checking a missing head costs more
    /// than revalidating a cached one.
    pub(super) async fn ready(&self) -> Result<()> {
        let open = || async {
            let mut listing = self.first_listing.lock().await;
            self.refresh_from(&mut listing).await?;
            // The names in it are no longer needed.
            *listing = PackListing::first();

            let cached = self.cached_head.lock().await.clone();
            let lacks_head = cached.is_some_and(|cached| cached.tag.is_none());
            if lacks_head && self.limits.block.is_some() && !self.capabilities().read_only {
                let head = encode(&Head::new())?;
                // If another writer wins the race, its head is read on the next refresh.
                let no_head = None;
                self.pack_store.swap(no_head, head).await?;
            }
            Ok(())
        };
        self.opened.get_or_try_init(open).await.map(drop)
    }

    /// Like [`Self::ready`], but adds only the newest packs to a large saved index. The caller must
    /// confirm a pack that it finds, and must not conclude that a block is absent.
    pub(super) async fn ready_for_lookups(&self) -> Result<()> {
        // A handle that trusts its listing confirms no pack later, so it needs the full listing.
        let needs_listing = self.trusts_listing.load(Ordering::Relaxed);
        if let Some(resumed) = &self.resumed
            && !needs_listing
            && !self.opened.initialized()
        {
            return resumed.get_or_try_init(|| self.refresh(Refresh::RecentPacks)).await.map(drop);
        }
        self.ready().await
    }

    /// Fetches the current head and applies it to the index.
    ///
    /// A damaged head counts as an empty one, on which all readers and writers agree. Deleted
    /// blocks are then live again until the next garbage collection.
    pub(super) async fn refresh_head(&self) -> Result<Arc<CachedHead>> {
        let mut cached = self.cached_head.lock().await;
        for attempt in 1..=ATTEMPTS_MAX {
            let cached_tag = cached.as_ref().and_then(|cached| cached.tag.as_ref());
            let mut is_damaged = false;
            let (mut head, tag) = match self.pack_store.head(cached_tag).await? {
                HeadState::None => (Head::new(), None),
                HeadState::Same => match cached.as_ref() {
                    Some(cached) => return Ok(Arc::clone(cached)),
                    None => continue,
                },
                HeadState::Is(bytes, _) if bytes.len() > HEAD_MAX => {
                    return Err(self.unusable_head("it is too long"));
                }
                HeadState::Is(bytes, tag) if !Head::is_intact(&bytes) => {
                    if attempt < HEAD_READS {
                        continue;
                    }
                    tracing::warn!(backend = self.location(), "ignoring a damaged pack head");
                    is_damaged = true;
                    (Head::new(), Some(tag))
                }
                HeadState::Is(bytes, tag) => (self.decode_head(&bytes)?, Some(tag)),
            };

            let is_last = attempt == ATTEMPTS_MAX;
            let Some(dead) = self.read_dead(&mut head, cached.as_deref(), is_last).await? else {
                continue;
            };
            let retired = head.retired.keys().cloned().collect();
            let current = cached.insert(Arc::new(CachedHead { head, tag, dead, is_damaged }));
            self.index.set_dead(&current.dead, retired);
            return Ok(Arc::clone(current));
        }

        Err(self.contended())
    }

    /// Parses a head whose checksum is correct.
    fn decode_head(&self, bytes: &[u8]) -> Result<Head> {
        Head::decode(bytes).map_err(|reason| match reason.code {
            ErrorCode::Usage => {
                let message = format!("{} is encrypted; add encrypt=1 to its URL", self.location());
                BackendError::new(ErrorKind::Unavailable, message)
            }
            _ => self.unusable_head(reason.problem()),
        })
    }

    /// Returns the dead positions of `head`. It reads only the dead lists that are new since the
    /// `previous` head, if it can, and otherwise all of them. Returns `None` if a list is missing
    /// or damaged: the head may have been replaced, or the transfer may have failed.
    ///
    /// The last attempt drops such a list. Garbage collection deletes those blocks again.
    async fn read_dead(
        &self,
        head: &mut Head,
        previous: Option<&CachedHead>,
        is_last_attempt: bool,
    ) -> Result<Option<Positions>> {
        // The earlier positions can be reused only if `head` has just added lists to the earlier
        // ones.
        let previous = previous.filter(|previous| head.dead.starts_with(&previous.head.dead));
        let mut dead = previous.map(|previous| previous.dead.clone()).unwrap_or_default();
        let known_lists = previous.map_or(0, |previous| previous.head.dead.len());

        // The new lists are taken out of `head`, and each is put back once it has been decoded.
        let names = head.dead.split_off(known_lists);
        let reads: Vec<_> = names.iter().map(|name| self.read_dead_list(name)).collect();
        let lists: Vec<Option<Bytes>> =
            stream::iter(reads).buffered(CONCURRENCY).try_collect().await?;
        for (name, list) in names.into_iter().zip(lists) {
            let list = list.ok_or_else(|| damaged("it is missing or unreadable"));
            match list.and_then(|list| decode_dead(&name, &list, BLOCKS_MAX as u32, &mut dead)) {
                Ok(()) => head.dead.push(name),
                Err(reason) if is_last_attempt => {
                    tracing::warn!(list = name, why = %reason, "dropping a dead list");
                }
                Err(_) => return Ok(None),
            }
        }

        Ok(Some(dead))
    }

    /// Returns `None` if the list is missing, or if the store reports it as corrupt.
    async fn read_dead_list(&self, name: &str) -> Result<Option<Bytes>> {
        let whole_object = None;
        match self.pack_store.read(name, whole_object).await {
            Err(error) if error.kind == ErrorKind::Corrupt => Ok(None),
            list => list,
        }
    }

    /// Updates the index from the head and from the store's listing.
    ///
    /// The head is read first. Replacement packs are written before the head retires the originals,
    /// so the listing that follows includes them.
    pub(super) async fn refresh(&self, scope: Refresh) -> Result<()> {
        self.refresh_from(&mut PackListing::new(scope)).await
    }

    async fn refresh_from(&self, listing: &mut PackListing) -> Result<()> {
        let current = self.refresh_head().await?;
        // A handle that is limited to one pack, or to none, needs no listing.
        if let Some(only) = self.only.get() {
            if let Some(name) = only
                && let Some(len) = self.pack_store.length(name).await?
            {
                self.load_pack(name, len).await?;
            }
            return Ok(());
        }

        listing.complete(&self.pack_store, &self.index).await?;
        self.load_stored_index(&current.head, &listing.unknown).await?;
        listing.unknown.retain(|(name, _)| !self.index.is_known(name));
        self.load_labels(listing.unknown.clone()).await?;
        if listing.scope == Refresh::AllPacks {
            // A listing can be stale, or older than an upload, so check each pack that it omits.
            self.confirm_packs(listing.unconfirmed.clone()).await?;
            if let Err(error) = self.index.keep() {
                tracing::warn!(%error, "cannot save the pack index");
            }
        }

        self.pack_store.hold(self.index.bytes());
        Ok(())
    }

    /// Adds `packs`, given by name and length, to the index. Logs its progress if that takes long.
    async fn load_labels(&self, packs: Vec<(Arc<str>, u64)>) -> Result<()> {
        let total = packs.len();
        let load = |(name, len): (Arc<str>, u64)| async move { self.load_pack(&name, len).await };
        let mut loads = stream::iter(packs).map(load).buffer_unordered(CONCURRENCY);
        let mut reported_at = Instant::now();
        let mut loaded = 0;
        while loads.try_next().await?.is_some() {
            progress::report();
            loaded += 1;
            if reported_at.elapsed() >= REPORT_INTERVAL {
                reported_at = Instant::now();
                let location = self.location();
                tracing::warn!("{location} has packs without an index; read {loaded} of {total}");
            }
        }

        Ok(())
    }

    async fn load_pack(&self, name: &str, len: u64) -> Result<()> {
        if !self.is_settled(name, len).await? {
            return Ok(());
        }
        match self.read_label(name, len).await? {
            Some(label) => self.index.add(name, len, &label).map_err(|error| index_error(&error)),
            None => Ok(()),
        }
    }

    /// Reads a pack's label. If that is damaged, scans the pack for the blocks that can be
    /// recovered. Returns `None` if the pack is missing or has none.
    pub(super) async fn read_label(&self, name: &str, len: u64) -> Result<Option<Label>> {
        if is_encoded(name) {
            return match self.encoded(name, len).label(self.id).await {
                Err(error) if error.kind == ErrorKind::Corrupt => {
                    tracing::warn!(%error, "ignoring a pack");
                    Ok(None)
                }
                read => read,
            };
        }

        let format = PackFormat::of(name);
        let reason = match read_plain_label(&*self.pack_store, name, len).await? {
            StoredLabel::Missing => return Ok(None),
            StoredLabel::Unusable(reason) => reason,
            StoredLabel::Intact(mut label) => {
                let stored_rows =
                    label.rows.iter().take_while(|row| format.is_within(row, len)).count();
                if stored_rows < label.rows.len() {
                    tracing::warn!(pack = name, "truncated pack; ignoring missing blocks");
                    label.rows.truncate(stored_rows);
                }
                return Ok(Some(label));
            }
        };

        // Scan a damaged pack, but not one whose label merely has a newer format.
        let pack_bytes = match reason.code {
            ErrorCode::Damaged => read_around_damage(&*self.pack_store, name, 0..len).await?,
            _ => None,
        };
        let scanned = pack_bytes.map(|bytes| format.label_or_scan(self.id, &bytes));
        let label = scanned.filter(|label| !label.rows.is_empty());
        let found = label.as_ref().map_or(0, |label| label.rows.len());
        tracing::warn!(pack = name, why = %reason, found, "cannot read the pack label");
        Ok(label)
    }

    /// Replaces a damaged head by the empty one that it counts as.
    pub(super) async fn replace_damaged_head(&self) -> Result<()> {
        if !self.refresh_head().await?.is_damaged {
            return Ok(());
        }

        // An edit that changes nothing still writes the head back.
        self.edit_head(|_| {}).await
    }
}

/// Reads the label of a pack that is not encoded, without falling back on a scan.
pub(super) async fn read_plain_label(
    store: &dyn PackStore,
    name: &str,
    len: u64,
) -> Result<StoredLabel> {
    let format = PackFormat::of(name);
    let mut read_len = format.label_read_len().min(len);
    for _ in 0..LABEL_READS {
        let part = match store.read(name, Some(format.part(read_len, len))).await {
            Ok(Some(part)) => part,
            Ok(None) => return Ok(StoredLabel::Missing),
            Err(error) if error.kind == ErrorKind::Corrupt => {
                return Ok(StoredLabel::Unusable(damaged(error)));
            }
            Err(error) => return Err(error),
        };

        match format.read_label(&part, len) {
            Ok(Read::Whole(label)) => return Ok(StoredLabel::Intact(label)),
            Ok(Read::More(needed_len)) if needed_len <= len && needed_len > read_len => {
                read_len = needed_len;
            }
            Ok(Read::More(_)) => break,
            Err(reason) => return Ok(StoredLabel::Unusable(reason)),
        }
    }

    Ok(StoredLabel::Unusable(damaged("it is truncated")))
}
