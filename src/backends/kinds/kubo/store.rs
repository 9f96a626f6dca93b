//! Block uploads, presence checks and deletion on Kubo.
//!
//! Kubo's garbage collection may remove data that no pin protects. Cairn pins a holder, which links
//! either to one block or to an inventory. A block is therefore present only if Kubo has its data
//! *and* such a holder is pinned.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use cairnfs_base::types::{Block, Cid, cid};
use futures_util::stream::{StreamExt, TryStreamExt, iter};
use serde::Deserialize;

use super::backend::{KuboBackend, execute_on_pin};
use super::error::of_message;
use super::inventory::{self, Row};
use crate::backend::Presence;
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::error::is_absent;
use crate::http::rpc::RpcResponse;
use crate::ipfs::car::{form, generations};
use crate::ipfs::listing::{NameStore, Pinned};

/// Maximum number of concurrent small requests.
pub(crate) const CONCURRENCY: usize = 16;
/// The time for which a block stays in the negative cache after Kubo reported it absent.
const ABSENT_TTL: Duration = Duration::from_mins(1);

/// One line of a `dag/import` response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Imported {
    root: Option<Root>,
}

/// The outcome of pinning one root of an imported archive. The message is empty on success.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Root {
    pub(crate) cid: Link,
    #[serde(default)]
    pin_error_msg: String,
}

/// A CID in Kubo's JSON, written as `{"/": TEXT}`.
#[derive(Deserialize)]
pub(crate) struct Link {
    #[serde(rename = "/")]
    pub text: String,
}

/// Reads a `dag/import` response and fails unless it confirms a pin for every holder.
pub(crate) async fn confirm_pins(
    location: &str,
    mut response: RpcResponse,
    holders: &[Cid],
) -> Result<()> {
    let mut unconfirmed: HashSet<Cid> = holders.iter().copied().collect();
    while let Some(line) = response.line::<Imported>().await? {
        let Some(root) = line.root else { continue };
        if !root.pin_error_msg.is_empty() {
            let error = of_message(location, &root.pin_error_msg);
            // A block that is missing right after its upload is a failed put, not `NotFound`.
            let kind = if is_absent(&error) { ErrorKind::Other } else { error.kind };
            let message = format!("{} (a block was not pinned)", error.message);
            return Err(BackendError::new(kind, message));
        }

        if let Ok(id) = root.cid.text.parse::<Cid>() {
            unconfirmed.remove(&id);
        }
    }

    if unconfirmed.is_empty() {
        return Ok(());
    }

    let message = format!("{location} did not confirm {} pins", unconfirmed.len());
    Err(BackendError::new(ErrorKind::Other, message))
}

impl KuboBackend {
    /// Returns whether Kubo has a recursive pin on `holder`.
    pub(crate) async fn is_pinned(&self, holder: &Cid) -> Result<bool> {
        let argument = holder.to_string();
        let arguments = [("arg", argument.as_str()), ("type", "recursive")];
        execute_on_pin(&self.rpc, "pin/ls", &arguments).await
    }

    /// Checks whether Kubo has data for `id`, pinned or not.
    async fn data_presence(&self, id: &Cid) -> Result<Presence> {
        let is_inconclusive =
            |error: &BackendError| matches!(error.kind, ErrorKind::Corrupt | ErrorKind::Invalid);
        let mut length = self.rpc.length(id).await;
        if length.as_ref().is_err_and(is_inconclusive) {
            // Retry once in case the response was truncated.
            length = self.rpc.length(id).await;
        }

        match length {
            Ok(len) => Ok(len.map_or(Presence::Absent, Presence::Present)),
            // The data exists but is corrupt; a read will report the error.
            Err(error) if is_inconclusive(&error) => {
                tracing::debug!(%error, %id, "presence is unknown");
                Ok(Presence::Unknown)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the presence of each block, and caches the ones for which Kubo has no data.
    pub(crate) async fn presence_of_all(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        let probes: Vec<_> = cids.iter().map(|id| self.data_presence(id)).collect();
        let mut presences: Vec<Presence> = iter(probes).buffered(CONCURRENCY).try_collect().await?;

        let mut stored_blocks = Vec::new();
        for (id, presence) in cids.iter().zip(&presences) {
            if let Presence::Present(len) = presence {
                stored_blocks.push((*id, *len));
            }
        }
        let pinned = self.currently_pinned_among(&stored_blocks).await?;

        for (id, presence) in cids.iter().zip(&mut presences) {
            match presence {
                Presence::Absent => self.absent_cache.insert(*id, Instant::now()),
                Presence::Present(_) if !pinned.contains(id) => *presence = Presence::Absent,
                Presence::Present(_) | Presence::Unknown => {}
            }
        }
        Ok(presences)
    }

    /// Uploads and pins `blocks`.
    ///
    /// Uses `dag/import` rather than `block/put`: it takes one request per batch, and Kubo hashes
    /// each block and holds its GC lock from the first byte until the last holder is pinned, so no
    /// block is ever stored but collectable. Kubo pins in arbitrary order, so a node is uploaded
    /// only after its children are pinned.
    pub(crate) async fn put_all(&self, blocks: &[Block]) -> Result<()> {
        blocks.iter().try_for_each(check::block)?;
        for generation in generations(blocks) {
            let missing = self.prepare_upload(generation).await?;
            if !missing.is_empty() {
                let bytes = missing.iter().map(|block| block.data.len() as u64).sum();
                self.refuse_beyond_capacity(bytes).await?;
                self.import(&missing).await?;
            }
        }

        Ok(())
    }

    /// Returns the blocks that need uploading, after removing any corrupt copies of them.
    ///
    /// Pinned blocks are skipped. Kubo removes an existing pin before recreating it, and a crash in
    /// between would unpin data that others rely on.
    async fn prepare_upload<'b>(&self, mut blocks: Vec<&'b Block>) -> Result<Vec<&'b Block>> {
        let mut seen = HashSet::new();
        blocks.retain(|block| seen.insert(block.cid));

        let presences = self.data_presence_for_upload(&blocks).await?;
        let mut complete_blocks = Vec::new();
        for (block, data_presence) in blocks.iter().zip(&presences) {
            let len = block.data.len() as u64;
            if *data_presence == Presence::Present(len) {
                complete_blocks.push((block.cid, len));
            }
        }

        let pinned = self.pinned_among(&complete_blocks).await?;
        let mut preparations = Vec::new();
        for (block, data_presence) in blocks.into_iter().zip(presences) {
            if pinned.contains(&block.cid) {
                continue;
            }
            preparations.push(async move {
                if data_presence != Presence::Absent {
                    // Unpinned data, added by someone else or released by Cairn, may be corrupt.
                    self.rpc.remove_if_corrupt(block).await?;
                }
                Ok::<_, BackendError>(block)
            });
        }
        iter(preparations).buffered(CONCURRENCY).try_collect().await
    }

    /// Checks whether Kubo has data for each block. Uses and consumes the entries of the negative
    /// cache.
    async fn data_presence_for_upload(&self, blocks: &[&Block]) -> Result<Vec<Presence>> {
        // A single block gets a holder derived from its CID, which must not be pinned twice, so
        // bypass the negative cache.
        let is_single_block = blocks.len() == 1;
        let mut probes = Vec::with_capacity(blocks.len());
        for block in blocks {
            let id = block.cid;
            let cached = self.absent_cache.remove(&id);
            let is_absent = cached.is_some_and(|(_, since)| since.elapsed() < ABSENT_TTL);
            probes.push(async move {
                if is_absent && !is_single_block {
                    return Ok(Presence::Absent);
                }
                match self.rpc.length(&id).await {
                    Ok(len) => Ok(len.map_or(Presence::Absent, Presence::Present)),
                    Err(error) if error.kind == ErrorKind::Corrupt => Ok(Presence::Unknown),
                    Err(error) => Err(error),
                }
            });
        }
        iter(probes).buffered(CONCURRENCY).try_collect().await
    }

    /// Uploads `blocks` under shared inventory pins, since a pin costs as much as a few small
    /// blocks.
    async fn import(&self, blocks: &[&Block]) -> Result<()> {
        let mut holders = Vec::new();
        let mut inventories = Vec::new();
        for batch in blocks.chunks(inventory::BLOCKS_MAX) {
            let rows: Vec<Row> =
                batch.iter().map(|block| (block.cid, block.data.len() as u64)).collect();
            // A single block needs no inventory, and gets a holder of its own.
            if let [(id, len)] = rows.as_slice() {
                holders.push(self.holders.of(id, *len)?);
                continue;
            }
            let inventory = self.new_inventory(rows)?;
            holders.push(inventory.holder);
            inventories.push(inventory);
        }

        let inventory_blocks = inventories.iter().map(|inventory| &inventory.block);
        let archive: Vec<&Block> = blocks.iter().copied().chain(inventory_blocks).collect();

        let change = self.inventories.begin_change();
        self.import_pinned(&holders, &archive).await?;
        for inventory in &inventories {
            self.inventories.add(&inventory.holder, &inventory.rows)?;
        }
        change.confirm();
        Ok(())
    }

    /// Uploads `blocks` and pins `holders` in one request.
    async fn import_pinned(&self, holders: &[Cid], blocks: &[&Block]) -> Result<()> {
        let arguments = [
            ("pin-roots", "true"),
            ("stats", "false"),
            ("fast-provide-root", "false"),
            ("fast-provide-dag", "false"),
        ];
        let body = form(holders, blocks)
            .map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
        let response = self.rpc.command_with_form("dag/import", &arguments, body).await?;
        confirm_pins(self.rpc.location(), response, holders).await
    }

    /// Unpins blocks. Kubo's garbage collector frees their data unless the user's own content still
    /// needs it.
    ///
    /// `block/rm` is unsafe here: it only checks pins under the exact CID, and ignores MFS files.
    pub(crate) async fn delete_all(&self, cids: &[Cid]) -> Result<()> {
        let cids: HashSet<Cid> = cids.iter().copied().collect();
        let lengths = self.remove_from_inventories(&cids).await?;
        let removals: Vec<_> =
            cids.iter().map(|id| self.unpin_block(id, lengths.get(id))).collect();
        let outcomes: Vec<Option<Cid>> = iter(removals).buffered(CONCURRENCY).try_collect().await?;
        let unresolved: HashSet<Cid> = outcomes.into_iter().flatten().collect();
        if unresolved.is_empty() {
            return Ok(());
        }

        // A holder's CID depends on the block's length, which missing or corrupt data does not
        // reveal. Scan the pin list for those holders.
        let mut pins = self.pins().await?;
        while let Some((holder, id, _)) = pins.next(&self.holders).await? {
            if unresolved.contains(&id) {
                self.unpin(&holder).await?;
            }
        }
        Ok(())
    }

    /// Removes a block's individual pin. Returns the block's CID if the pin can only be found by a
    /// scan. `len` is the length that an inventory listed for the block, if any.
    async fn unpin_block(&self, id: &Cid, len: Option<&u64>) -> Result<Option<Cid>> {
        if let Some(len) = len {
            self.unpin(&self.holders.of(id, *len)?).await?;
            return Ok(None);
        }

        let len = match self.rpc.length(id).await {
            Ok(Some(len)) => len,
            Ok(None) => return Ok(Some(*id)),
            Err(error) if error.kind == ErrorKind::Corrupt => return Ok(Some(*id)),
            Err(error) => return Err(error),
        };
        if self.unpin(&self.holders.of(id, len)?).await? {
            return Ok(None);
        }

        // No pin exists for this length. If the data is damaged, the length may have been wrong.
        match self.rpc.bytes(id).await {
            // The block is intact, so its length was correct and it has no pin.
            Ok(bytes) if cid::verify(id, &bytes) == cid::Verdict::Match => Ok(None),
            Ok(_) => Ok(Some(*id)),
            Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) => {
                Ok(Some(*id))
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairnfs_base::content::{Profile, import_file};

    use super::*;

    #[test]
    fn nodes_are_ordered_after_their_children() {
        let mut blocks = Vec::new();
        let profile = Profile::UNIXFS_V1_2025;
        for seed in 0..3u8 {
            let mut data = std::io::Cursor::new(vec![seed; (2 << 20) + 7]);
            let take = &mut |cid, data| {
                blocks.push(Block { cid, data });
                Ok(())
            };
            import_file(&profile, &mut data, take).unwrap();
        }

        let odd = Bytes::from_static(b"not a node");
        blocks.push(Block { cid: cid::of_dag_pb(&odd), data: odd });
        let all = generations(&blocks);
        let counts: Vec<usize> = all.iter().map(Vec::len).collect();
        // Each file yields two identical leaves.
        assert_eq!(counts[1..], [3, 1], "{counts:?}");
        assert!(all[0].iter().all(|block| block.cid.codec() == cid::RAW));
        assert_eq!(counts.iter().sum::<usize>(), blocks.len());
        assert!(generations(&[]).is_empty());
    }
}
