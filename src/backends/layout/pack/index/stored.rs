//! Keeps a copy of the pack index on the backend, so that a new machine need not read the label of
//! every pack. See `src/docs/design/storage.md`.
//!
//! The copy consists of immutable *index objects*, which the head lists. Each is encoded like a
//! pack of one block, so it is compressed and encrypted as the packs are. The copy is only a cache:
//! an entry is used only if the backend lists a pack of that name and length. Every other pack is
//! indexed from its label.

use std::collections::HashSet;
use std::sync::Arc;

use cairnfs_base::runtime::progress;
use futures_util::{StreamExt, stream};

use super::export::{Membership, PackCount};
use super::object::{self, PackRows};
use crate::error::{ErrorKind, Result};
use crate::layout::pack::backend::{PackBackend, index_error};
use crate::layout::pack::format::PackFormat;
use crate::layout::pack::head::{Head, IndexObject};
use crate::layout::pack::label::{DecodedPack, NamedPack};
use crate::layout::pack::name::{index_name, now};

/// The stored index is extended once this many packs are missing from it.
const MIN_NEW_PACKS: u64 = 256;
/// The stored index is read only if at least this many packs are unknown. For fewer, their labels
/// are read.
const MIN_UNKNOWN_PACKS: usize = 32;
/// The rows that one step exports, at about 100 bytes of memory each.
const STEP_ROWS: u64 = 300_000;
/// Merging never makes an index object with more rows than this, which is about its capacity.
const MERGED_ROWS: u64 = 40_000;
const CONCURRENT_READS: usize = 4;

/// The next change to the stored index.
struct Plan {
    /// The IDs of the index objects that stay.
    kept_ids: HashSet<u64>,
    /// The names of the index objects that are retired.
    names_to_retire: Vec<String>,
    /// Enough packs are outside the kept objects to write a new one.
    has_new_packs: bool,
}

/// Returns the packs that a downloaded index object describes, or the reason why it is unusable.
fn decode_index_object(pack: &DecodedPack, stored: &IndexObject) -> Result<Vec<PackRows>, String> {
    let row = pack.label.rows.first();
    match row.and_then(|row| PackFormat::Car.block(&pack.bytes, 0, row)) {
        Some(block) if block.cid.to_string() == stored.cid => Ok(object::decode(&block.data)?),
        _ => Err("it does not match its CID".to_owned()),
    }
}

impl Plan {
    /// Drops the objects that are outdated or mostly describe deleted packs. New packs are merged
    /// with the last objects while those are of a similar size.
    fn new(head: &Head, membership: &Membership, is_outdated: impl Fn(&str) -> bool) -> Self {
        let members =
            |object: &IndexObject| membership.get(&object.id()).copied().unwrap_or_default();
        let is_useful = |object: &IndexObject| {
            let is_mostly_live = members(object).packs * 2 > object.packs;
            is_mostly_live && !is_outdated(&object.name)
        };
        let (mut kept_objects, mut dropped_objects): (Vec<_>, Vec<_>) =
            head.index.iter().partition(|object| is_useful(object));
        let kept_ids: HashSet<u64> = kept_objects.iter().map(|object| object.id()).collect();

        // Count the packs that no kept object describes.
        let mut unstored = PackCount::default();
        for (_, count) in membership.iter().filter(|(id, _)| !kept_ids.contains(id)) {
            unstored.packs += count.packs;
            unstored.rows += count.rows;
        }

        let has_new_packs = unstored.packs >= MIN_NEW_PACKS;
        while has_new_packs && let Some(&last) = kept_objects.last() {
            let rows = members(last).rows;
            if rows > 2 * unstored.rows || rows + unstored.rows > MERGED_ROWS {
                break;
            }
            unstored.rows += rows;
            kept_objects.pop();
            dropped_objects.push(last);
        }

        Self {
            kept_ids: kept_objects.iter().map(|object| object.id()).collect(),
            names_to_retire: dropped_objects.iter().map(|object| object.name.clone()).collect(),
            has_new_packs,
        }
    }

    fn is_empty(&self) -> bool {
        !self.has_new_packs && self.names_to_retire.is_empty()
    }
}

impl PackBackend {
    /// Returns an object's packs, or `None` if it is missing or damaged.
    async fn read_index_object(&self, stored: &IndexObject) -> Result<Option<Vec<PackRows>>> {
        let decoded = match self.download(&stored.name, stored.bytes).await {
            Ok(Some(pack)) => decode_index_object(&pack, stored),
            Ok(None) => Err("it is missing or damaged".to_owned()),
            Err(error) => match error.kind {
                ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Throttled => {
                    return Err(error);
                }
                _ => Err(error.to_string()),
            },
        };

        progress::report();
        if let Err(reason) = &decoded {
            tracing::warn!(
                object = stored.name,
                why = reason,
                "ignoring a part of the stored pack index"
            );
        }
        Ok(decoded.ok())
    }

    /// Indexes those of the `unknown` packs that the stored index has. They must be sorted by name.
    pub(in crate::layout::pack) async fn load_stored_index(
        &self,
        head: &Head,
        unknown: &[(Arc<str>, u64)],
    ) -> Result<()> {
        debug_assert!(unknown.is_sorted(), "the unknown packs are not sorted by name");
        if unknown.len() < MIN_UNKNOWN_PACKS {
            return Ok(());
        }

        let membership = self.index.membership();
        let reads: Vec<_> = (head.index.iter())
            .filter(|object| !membership.contains_key(&object.id()))
            .map(|object| async move { (object.id(), self.read_index_object(object).await) })
            .collect();

        let mut reads = stream::iter(reads).buffered(CONCURRENT_READS);
        while let Some((id, packs)) = reads.next().await {
            let packs = packs?.unwrap_or_default();
            for pack in &packs {
                let position = unknown.binary_search_by(|(name, _)| (**name).cmp(&pack.name));
                let Ok(position) = position else { continue };
                let (name, bytes) = &unknown[position];
                if *bytes == pack.bytes {
                    self.index
                        .add_stored(Arc::clone(name), pack)
                        .map_err(|error| index_error(&error))?;
                }
            }
            self.index.set_stored(id, &packs);
        }

        Ok(())
    }

    /// Returns whether [`Self::store_index`] has work to do.
    pub(in crate::layout::pack) fn is_stored_index_due(&self, head: &Head) -> bool {
        !Plan::new(head, &self.index.membership(), self.encoding.outdated()).is_empty()
    }

    /// Takes one step towards a stored index that has every pack. Returns false if none was needed.
    pub(in crate::layout::pack) async fn store_index(&self) -> Result<bool> {
        let current = self.refresh_head().await?;
        let membership = self.index.membership();
        // Another machine may have written an object for packs that were indexed from their labels.
        for object in &current.head.index {
            if membership.contains_key(&object.id()) {
                continue;
            }
            let packs = self.read_index_object(object).await?.unwrap_or_default();
            self.index.set_stored(object.id(), &packs);
        }

        let plan = Plan::new(&current.head, &self.index.membership(), self.encoding.outdated());
        if plan.is_empty() {
            return Ok(false);
        }

        let mut packs = Vec::new();
        if plan.has_new_packs {
            let export = self.index.export(&plan.kept_ids, STEP_ROWS);
            let read = tokio::task::spawn_blocking(move || export.read()).await;
            packs = read
                .map_err(std::io::Error::other)
                .flatten()
                .map_err(|error| index_error(&error))?;
        }

        let groups = object::groups(&packs);
        for (number, group) in groups.iter().enumerate() {
            // The old objects are retired only when the last new one is activated.
            let is_last = number + 1 == groups.len();
            let replaced: &[String] = if is_last { &plan.names_to_retire } else { &[] };
            self.add_index_object(group, replaced).await?;
        }

        if groups.is_empty() {
            self.edit_head(|head| head.retire_index_objects(&plan.names_to_retire, now().seconds))
                .await?;
        }
        self.index.keep().map_err(|error| index_error(&error))?;
        Ok(true)
    }

    /// Uploads an index object for `packs`, and activates it in place of the `replaced` ones.
    async fn add_index_object(&self, packs: &[PackRows], replaced: &[String]) -> Result<()> {
        let block = object::encode(packs);
        let cid = block.cid.to_string();
        let NamedPack { name, sealed } = self.seal(PackFormat::Car, vec![block]).await?;
        let bytes = sealed.bytes.len() as u64;
        let object = IndexObject { name: index_name(&name), bytes, cid, packs: packs.len() as u64 };
        self.pack_store.refuse_beyond_capacity(bytes).await?;

        // Record the object as retired before uploading it, so that it is deleted later if a crash
        // prevents its activation.
        self.edit_head(|head| head.announce(&object.name)).await?;

        self.pack_store.put(&object.name, sealed.bytes).await?;
        self.edit_head(|head| {
            if head.can_activate(&object.name) {
                head.retired.remove(&object.name);
                head.index.push(object.clone());
                head.retire_index_objects(replaced, now().seconds);
            }
        })
        .await?;
        self.index.set_stored(object.id(), packs);
        progress::report();
        Ok(())
    }
}
