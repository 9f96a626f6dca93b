//! Compaction: rewrites mostly dead or small packs into full ones.
//!
//! A deleted block stays in its pack, and is marked dead in the head. The head also lists the
//! *retired* packs, which readers ignore and which are deleted later, normally after a grace
//! period. On an encrypted backend, a pack in plaintext or under an older key is *outdated*, and is
//! rewritten even if all of its blocks are live.
//!
//! New packs are marked retired before they are uploaded. A single head update then activates them,
//! retires the old packs, and marks blocks that were deleted in the meantime as dead in the new
//! packs. A crash at any point leaves only retired packs.
//!
//! Another writer cannot tell a new pack from the leftover of a crash. It therefore *condemns* a
//! pack in the head before it deletes it. Of the two updates, only the first one succeeds.
//!
//! Packs of second copies are never merged with the others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use cairnfs_base::types::Block;
use tokio::time::Instant;

use super::backend::{ATTEMPTS_MAX, CachedHead, PackBackend, Refresh, index_error};
use super::damage::salvage::read_around_damage;
use super::encoded::decoder::EncodedPack;
use super::format::PackFormat;
use super::head::{Head, Positions, READER_GRACE_S, RETIRED_MAX};
use super::label::{BLOCKS_MAX, DecodedPack, NamedPack};
use super::name::{as_second, is_encoded, is_second, now};
use super::store::PackStore;
use crate::backend::Backend;
use crate::error::{ErrorKind, Result};

/// If the free space would hold fewer packs than this, replaced packs are deleted without a grace
/// period.
const LOW_SPACE_PACKS: u64 = 16;
/// A pack below `1 / SMALL_PACK_DIVISOR` of the target size is small. Small packs are merged in
/// groups of at least [`MERGE_MIN`].
const SMALL_PACK_DIVISOR: u64 = 8;
const MERGE_MIN: usize = 16;
/// Maximum number of packs merged at once.
const MERGE_MAX: usize = 64;
/// The duration of one step of a re-encryption.
pub(super) const STEP_TIME: Duration = Duration::from_secs(3);

/// The position of a block in a pack.
struct PackPosition {
    pack: String,
    position: u32,
}

/// The old and the new position of a repacked block.
pub(super) struct Relocation {
    from: PackPosition,
    to: PackPosition,
}

/// A live block being repacked.
struct LiveBlock {
    from: PackPosition,
    block: Block,
}

/// The position of a block in a new pack that has no name yet.
#[derive(Clone, Copy)]
struct Slot {
    /// The index of the pack among the new ones.
    part: usize,
    position: u32,
}

/// The division of live blocks among new packs.
struct Placement {
    /// The distinct blocks of each new pack.
    parts: Vec<Vec<Block>>,
    /// The new slot for each old position. Copies of one block share a slot.
    moves: Vec<(PackPosition, Slot)>,
}

impl Placement {
    /// Fills packs of up to `pack_bytes` with the distinct `live_blocks`, in order.
    fn of(live_blocks: Vec<LiveBlock>, pack_bytes: usize) -> Self {
        let mut slots: BTreeMap<Vec<u8>, Slot> = BTreeMap::new();
        let mut parts: Vec<Vec<Block>> = Vec::new();
        let mut moves = Vec::new();
        let mut bytes = 0;
        for LiveBlock { from, block } in live_blocks {
            if let Some(to) = slots.get(&block.cid.to_bytes()) {
                moves.push((from, *to));
                continue;
            }

            let is_full = bytes + block.data.len() > pack_bytes;
            if parts.last().is_none_or(|part| is_full || part.len() == BLOCKS_MAX) {
                parts.push(Vec::new());
                bytes = 0;
            }

            bytes += block.data.len();
            let number = parts.len() - 1;
            let to = Slot { part: number, position: parts[number].len() as u32 };
            slots.insert(block.cid.to_bytes(), to);
            moves.push((from, to));
            parts[number].push(block);
        }
        Self { parts, moves }
    }
}

/// The packs that replace a group, and the moves that they imply.
struct Replacement {
    packs: Vec<NamedPack>,
    relocations: Vec<Relocation>,
}

/// Groups packs so that the live bytes of each group fill about one pack. Second copies get groups
/// of their own.
struct PackGrouper {
    target: u64,
    /// The group that packs of first copies are being added to.
    first_copy_group: Option<OpenGroup>,
    /// The group that packs of second copies are being added to.
    second_copy_group: Option<OpenGroup>,
    /// The names of the packs in each group.
    members: Vec<Vec<String>>,
}

/// A group that may take more packs.
struct OpenGroup {
    /// The group's position in [`PackGrouper::members`].
    index: usize,
    /// The live bytes of its packs.
    bytes: u64,
}

impl PackGrouper {
    fn new(target: u64) -> Self {
        Self { target, first_copy_group: None, second_copy_group: None, members: Vec::new() }
    }

    /// Adds a pack with `bytes` of live data to the open group, or to a new one if that is full.
    fn add(&mut self, name: String, bytes: u64) {
        let open =
            if is_second(&name) { &mut self.second_copy_group } else { &mut self.first_copy_group };
        if let Some(group) = open
            && self.members[group.index].len() < MERGE_MAX
            && group.bytes + bytes <= self.target
        {
            group.bytes += bytes;
            self.members[group.index].push(name);
        } else {
            *open = Some(OpenGroup { index: self.members.len(), bytes });
            self.members.push(vec![name]);
        }
    }
}

/// Whether a compaction plan includes packs whose only fault is that they are small.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SmallPacks {
    Merge,
    Leave,
}

/// The result of [`PackBackend::repack`]. Both numbers are zero if no pack was replaced.
#[derive(Default)]
pub(super) struct Repacked {
    /// Number of old packs that were retired.
    pub retired: usize,
    /// Number of new packs that replace them.
    pub written: usize,
}

impl PackBackend {
    /// Deletes the packs whose grace period has expired, and then repacks one group of packs.
    /// Returns whether more groups remain. A *run* is a series of such steps, up to the one that
    /// returns false.
    pub(super) async fn compact_step(&self) -> Result<bool> {
        let mut groups = std::mem::take(&mut *self.planned_groups.lock());
        self.ready().await?;
        if groups.is_empty() {
            self.refresh(Refresh::AllPacks).await?;
        }

        let deleted = self.delete_retired().await?;
        self.delete_replaced_if_low_on_space().await?;
        if groups.is_empty() {
            groups = self.plan_groups(SmallPacks::Merge).await?;
        }

        let start = Instant::now();
        let is_encrypted = self.encoding.encryption.is_some();
        while let Some(group) = &groups.pop_front() {
            let Repacked { retired, written } = self.repack_freeing_space(group).await?;

            if retired > 0 && written == 0 && self.is_directory() {
                self.delete_dead(group).await?;
            }
            self.delete_replaced_if_low_on_space().await?;

            // If nothing was retired, for example because the group cannot be read, go on to the
            // next.
            if retired > 0 {
                let backend = self.location();
                tracing::info!(backend, deleted, retired, written, "compacted packs");
                if groups.is_empty() {
                    // Small packs are left to the next run: a busy volume writes them faster than
                    // they are merged.
                    groups = self.plan_groups(SmallPacks::Leave).await?;
                }

                // A step is one group. On an encrypted backend, where a new key makes every pack
                // outdated, it is as many groups as fit in `STEP_TIME`.
                if !is_encrypted || start.elapsed() >= STEP_TIME {
                    let has_more = !groups.is_empty();
                    *self.planned_groups.lock() = groups;
                    return Ok(has_more);
                }
            }
        }

        Ok(false)
    }

    /// Like [`Self::repack`]. If the backend is full, deletes the packs that earlier steps have
    /// replaced, and tries once more.
    async fn repack_freeing_space(&self, group: &[String]) -> Result<Repacked> {
        let error = match self.repack(group).await {
            Err(error) if error.kind == ErrorKind::Full => error,
            repacked => return repacked,
        };
        if self.delete_replaced().await? == 0 {
            return Err(error);
        }
        self.repack(group).await
    }

    /// Deletes retired packs whose grace period has expired and removes them from the head. Returns
    /// their number. On an encrypted backend, a pack in plaintext or under an older key gets no
    /// grace period.
    pub(super) async fn delete_retired(&self) -> Result<u64> {
        let cutoff = now().seconds - READER_GRACE_S;
        let is_outdated = self.encoding.outdated();
        self.delete_retired_where(|name, retired_at| retired_at <= cutoff || is_outdated(name))
            .await
    }

    /// Deletes replaced packs without a grace period. A reader with a stale index has to refresh
    /// it.
    async fn delete_replaced(&self) -> Result<u64> {
        self.delete_retired_where(|name, _| self.replaced_packs.lock().contains(name)).await
    }

    /// Deletes the packs of `group` that were retired without a live block. No reader needs a grace
    /// period for them, and users of a local disk expect a deletion to free space promptly.
    async fn delete_dead(&self, group: &[String]) -> Result<u64> {
        let is_dead = |name: &str, _| {
            group.iter().any(|dead| dead == name) && self.replaced_packs.lock().contains(name)
        };
        self.delete_retired_where(is_dead).await
    }

    /// Deletes replaced packs early if the free space is below [`LOW_SPACE_PACKS`] packs.
    async fn delete_replaced_if_low_on_space(&self) -> Result<()> {
        if self.replaced_packs.lock().is_empty() {
            return Ok(());
        }
        let available = self.inner.usage().await?.available_bytes;
        if available.is_some_and(|bytes| bytes < LOW_SPACE_PACKS * self.limits.pack as u64) {
            self.delete_replaced().await?;
        }
        Ok(())
    }

    /// Deletes the retired packs that `is_due` selects by name and time of retirement. Returns
    /// their number.
    async fn delete_retired_where(&self, is_due: impl Fn(&str, i64) -> bool) -> Result<u64> {
        let expired = self.condemn_where(is_due).await?;
        if expired.is_empty() {
            return Ok(0);
        }

        let mut objects = self.stored_spares(&expired).await?;
        objects.extend_from_slice(&expired);
        self.pack_store.delete(&objects).await?;
        self.forget(expired.iter().map(String::as_str));
        for _ in 0..ATTEMPTS_MAX {
            let current = self.refresh_head().await?;
            let drop_from_head = |head: &mut Head| {
                for name in &expired {
                    head.retired.remove(name);
                }
            };
            if self.swap_head(current, Positions::new(), drop_from_head).await? {
                return Ok(expired.len() as u64);
            }
        }

        Err(self.contended())
    }

    /// Returns the retired packs that `is_due` selects, once no writer can activate them.
    async fn condemn_where(&self, is_due: impl Fn(&str, i64) -> bool) -> Result<Vec<String>> {
        for _ in 0..ATTEMPTS_MAX {
            let current = self.refresh_head().await?;
            let head = &current.head;
            self.replaced_packs.lock().retain(|name| head.retired.contains_key(name));
            let due = head.retired.iter().filter(|(name, retired_at)| is_due(name, **retired_at));
            let due: Vec<String> = due.map(|(name, _)| name.clone()).collect();

            // A pack that this handle has replaced is not a new one, and needs no update.
            let may_be_new = |name: &String| {
                head.can_activate(name) && !self.replaced_packs.lock().contains(name)
            };
            if !due.iter().any(may_be_new) {
                return Ok(due);
            }

            let condemn = |head: &mut Head| due.iter().for_each(|name| head.condemn(name));
            if self.swap_head(current, Positions::new(), condemn).await? {
                return Ok(due);
            }
        }

        Err(self.contended())
    }

    /// Returns the groups worth repacking: dead packs first, which need no free space, then mostly
    /// dead and outdated ones, then small ones.
    async fn plan_groups(&self, small_packs: SmallPacks) -> Result<VecDeque<Vec<String>>> {
        let CachedHead { head, dead, .. } = &*self.refresh_head().await?;
        if head.retired.len() >= RETIRED_MAX {
            return Ok(VecDeque::new());
        }
        let dead_blocks = self.index.dead_blocks();
        let sizes_by_pack = tokio::task::spawn_blocking(move || dead_blocks.count()).await;
        let sizes_by_pack = sizes_by_pack.map_err(std::io::Error::other).flatten();
        let sizes_by_pack = sizes_by_pack.map_err(|error| index_error(&error))?;

        let target = self.limits.pack as u64;
        let mut all_dead = PackGrouper::new(target);
        let mut to_rewrite = PackGrouper::new(target);
        let mut small = PackGrouper::new(target);
        let is_outdated = self.encoding.outdated();
        for (name, bytes) in self.index.sizes() {
            let block_bytes = sizes_by_pack.get(&name).copied().unwrap_or_default();
            let name = name.to_string();
            if head.retired.contains_key(&name) {
                continue;
            }

            let rows = self.index.rows(&name) as u64;
            let dead_rows = dead.get(&name).map_or(0, BTreeSet::len) as u64;
            let is_mostly_dead = block_bytes.dead * 2 > block_bytes.total;
            let is_small = bytes < target / SMALL_PACK_DIVISOR && rows * 2 < BLOCKS_MAX as u64;
            if rows > 0 && dead_rows == rows {
                all_dead.add(name, 0);
            } else if is_mostly_dead || is_outdated(&name) {
                // Estimate the dead part of the pack by proportion, because a pack also holds its
                // table of contents and may be compressed.
                let dead_bytes =
                    (bytes * block_bytes.dead).checked_div(block_bytes.total).unwrap_or(0);
                to_rewrite.add(name, bytes.saturating_sub(dead_bytes));
            } else if is_small && small_packs == SmallPacks::Merge {
                small.add(name, bytes);
            }
        }

        // Merging only a few small packs is not worth the cost.
        let small = small.members.into_iter().filter(|group| group.len() >= MERGE_MIN);
        Ok(all_dead.members.into_iter().chain(to_rewrite.members).chain(small).collect())
    }

    /// Returns a pack's content and label, or `None` if it is missing or cannot be decoded.
    pub(super) async fn download(&self, name: &str, len: u64) -> Result<Option<DecodedPack>> {
        self.decode_from(&*self.pack_store, name, len).await
    }

    /// Like [`Self::download`], from `store`.
    pub(super) async fn decode_from(
        &self,
        store: &dyn PackStore,
        name: &str,
        len: u64,
    ) -> Result<Option<DecodedPack>> {
        if is_encoded(name) {
            let pack = EncodedPack { store, ..self.encoded(name, len) };
            return match pack.read_whole(self.id).await {
                Err(error) if error.kind == ErrorKind::Corrupt => {
                    tracing::warn!(%error, "ignoring a pack");
                    Ok(None)
                }
                read => read,
            };
        }

        let Some(bytes) = read_around_damage(store, name, 0..len).await? else { return Ok(None) };
        let label = PackFormat::of(name).label_or_scan(self.id, &bytes);
        Ok(Some(DecodedPack { bytes, label }))
    }

    /// Downloads a pack and verifies its live blocks. Returns `None` if the pack is missing or a
    /// live block is corrupt.
    async fn read_pack(
        &self,
        name: &str,
        dead: Option<&BTreeSet<u32>>,
    ) -> Result<Option<Vec<LiveBlock>>> {
        let is_dead = |position| dead.is_some_and(|dead| dead.contains(&position));
        let rows = self.index.rows(name) as u32;
        if rows > 0 && (0..rows).all(is_dead) {
            // Reading it would cost egress, and fail if its header is damaged.
            return Ok(Some(Vec::new()));
        }

        let Some(len) = self.index.length(name) else { return Ok(None) };
        let Some(DecodedPack { bytes, mut label }) = self.download(name, len).await? else {
            return Ok(None);
        };
        if label.rows.len() < rows as usize {
            tracing::warn!(pack = name, "a pack has lost blocks; not compacted");
            return Ok(None);
        }
        // The index omits the blocks that a truncation has removed. They are given up only if the
        // pack is still that short, because it may have been restored since.
        let is_truncated = rows > 0 && label.rows.len() > rows as usize;
        if is_truncated && self.pack_store.length(name).await? == Some(len) {
            label.rows.truncate(rows as usize);
        }

        let format = PackFormat::of(name);
        let mut live_blocks = Vec::new();
        for (position, row) in (0u32..).zip(&label.rows) {
            if is_dead(position) {
                continue;
            }

            let Some(block) = format.block(&bytes, 0, row) else {
                // A later read detects the corruption, and repair uploads the block to another
                // pack.
                tracing::warn!(pack = name, cid = %row.cid, "corrupt block; pack not compacted");
                return Ok(None);
            };
            let from = PackPosition { pack: name.to_owned(), position };
            live_blocks.push(LiveBlock { from, block });
        }

        Ok(Some(live_blocks))
    }

    /// Replaces the packs of `group` with new ones that hold their live blocks. Packs that cannot
    /// be read are left as they are.
    pub(super) async fn repack(&self, group: &[String]) -> Result<Repacked> {
        let CachedHead { head, dead, .. } = &*self.refresh_head().await?;
        if head.retired.len() >= RETIRED_MAX {
            return Ok(Repacked::default());
        }

        let mut old_packs: Vec<String> = Vec::new();
        let mut live_blocks: Vec<LiveBlock> = Vec::new();
        for name in group.iter().filter(|name| !head.retired.contains_key(*name)) {
            if let Some(blocks) = self.read_pack(name, dead.get(name)).await? {
                old_packs.push(name.clone());
                live_blocks.extend(blocks);
            }
        }

        if old_packs.is_empty() {
            return Ok(Repacked::default());
        }

        // With packing disabled, keep the existing format.
        let format = match self.limits.block {
            Some(_) => self.limits.form,
            None => PackFormat::of(&old_packs[0]),
        };
        let are_second_copies = is_second(&old_packs[0]);
        debug_assert!(
            old_packs.iter().all(|name| is_second(name) == are_second_copies),
            "a group mixes first and second copies"
        );

        let Replacement { packs, relocations } =
            self.seal_all(format, live_blocks, are_second_copies).await?;
        // Retiring an old pack would also retire a new one of the same name.
        if packs.iter().any(|pack| old_packs.contains(&pack.name)) {
            return Ok(Repacked::default());
        }

        // Mark the new packs retired before uploading, so that readers ignore them until the
        // switch.
        self.edit_head(|head| packs.iter().for_each(|pack| head.announce(&pack.name))).await?;

        for NamedPack { name, sealed } in &packs {
            self.pack_store.put(name, sealed.bytes.clone()).await?;
        }

        self.activate(&old_packs, &packs, &relocations).await
    }

    /// Activates the uploaded `packs` and retires `old_packs`, in one update of the head.
    pub(super) async fn activate(
        &self,
        old_packs: &[String],
        packs: &[NamedPack],
        relocations: &[Relocation],
    ) -> Result<Repacked> {
        // Releases up to 0.3.0 delete a pack without condemning it.
        for pack in packs {
            if self.pack_store.length(&pack.name).await?.is_none() {
                return Ok(Repacked::default());
            }
        }

        for _ in 0..ATTEMPTS_MAX {
            let current = self.refresh_head().await?;
            if !packs.iter().all(|pack| current.head.can_activate(&pack.name)) {
                // Another writer deletes them as leftovers of a crash.
                return Ok(Repacked::default());
            }

            // A block that was deleted during the repacking must be dead in its new pack too.
            let mut newly_dead = Positions::new();
            for Relocation { from, to } in relocations {
                if current.dead.get(&from.pack).is_some_and(|dead| dead.contains(&from.position)) {
                    newly_dead.entry(to.pack.clone()).or_default().insert(to.position);
                }
            }

            // Index the new packs before activating them, so that live blocks can always be found.
            for NamedPack { name, sealed } in packs {
                self.index_new_pack(name, sealed);
            }

            let replace_packs = |head: &mut Head| {
                for pack in packs {
                    head.retired.remove(&pack.name);
                }
                head.retired.extend(old_packs.iter().map(|name| (name.clone(), now().seconds)));
            };
            if self.swap_head(current, newly_dead, replace_packs).await? {
                self.replaced_packs.lock().extend(old_packs.iter().cloned());
                return Ok(Repacked { retired: old_packs.len(), written: packs.len() });
            }
        }

        Err(self.contended())
    }

    /// Deduplicates the blocks and seals them into full packs. Also returns the old and new
    /// position of each block.
    async fn seal_all(
        &self,
        format: PackFormat,
        live_blocks: Vec<LiveBlock>,
        are_second_copies: bool,
    ) -> Result<Replacement> {
        let Placement { parts, moves } = Placement::of(live_blocks, self.limits.pack);
        let mut packs = Vec::with_capacity(parts.len());
        for part in parts {
            let mut pack = self.seal(format, part).await?;
            if are_second_copies {
                pack.name = as_second(&pack.name);
            }
            pack.name = self.with_folder(&pack.name).await?;
            packs.push(pack);
        }

        let mut relocations = Vec::with_capacity(moves.len());
        for (from, Slot { part, position }) in moves {
            let to = PackPosition { pack: packs[part].name.clone(), position };
            relocations.push(Relocation { from, to });
        }
        Ok(Replacement { packs, relocations })
    }

    /// Applies `edit` to the head, retrying on conflicts.
    pub(super) async fn edit_head(&self, edit: impl Fn(&mut Head)) -> Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            let current = self.refresh_head().await?;
            if self.swap_head(current, Positions::new(), &edit).await? {
                return Ok(());
            }
        }
        Err(self.contended())
    }
}
