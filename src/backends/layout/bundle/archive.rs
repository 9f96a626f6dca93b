//! The format of a bundle: a `UnixFS` directory with one file per block.
//!
//! Each entry is a raw block named by its original CID, so a gateway serves it at `ROOT/CID`. The
//! `.cairn` entry is the label, in the format of `pack::label`.
//!
//! Encoding is deterministic, so a retried upload produces the same bundle. A different bundle
//! number gives the same blocks a different root.

use std::collections::{BTreeSet, HashSet, VecDeque};

use ::cid::multibase::Base;
use bytes::Bytes;
use cairnfs_base::content::{DirectoryEntry, Link, Profile, build_directory};
use cairnfs_base::types::error::{Result, damaged};
use cairnfs_base::types::{Block, Cid, cid};
use ipld_core::ipld::Ipld;
use uuid::Uuid;

use crate::error::{BackendError, ErrorKind};
use crate::ipfs::car::archive;
use crate::layout::pack::label;

/// Name of the directory entry that holds the label.
pub(crate) const LABEL: &str = ".cairn";
/// Maximum blocks per bundle, so that an encoded [`Dead`] set fits in 100 characters.
pub(super) const BLOCKS_MAX: usize = 512;
/// Maximum bytes of block data per bundle, unless a single block is larger.
pub(super) const BYTES_MAX: usize = 128 << 20;

/// A set of blocks uploaded as one archive.
#[derive(Debug)]
pub(crate) struct Bundle {
    /// CID of the directory.
    pub root: Cid,
    /// The label, which lists the blocks.
    pub label: Block,
    /// The encoded directory.
    directory: Bytes,
    blocks: Vec<Block>,
}

/// Returns the raw-codec CID with the same multihash.
fn raw_cid(id: &Cid) -> Cid {
    Cid::new_v1(cid::RAW, *id.hash())
}

fn build_error(reason: impl std::fmt::Display) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("cannot build a bundle: {reason}"))
}

/// Returns the ID that marks bundles as belonging to `folder`.
pub(super) fn folder_id(folder: &str) -> Uuid {
    let hash = cid::sha256(format!("cairn bundles {folder}").as_bytes());
    let mut id = [0; 16];
    id.copy_from_slice(&hash[..16]);
    Uuid::from_bytes(id)
}

impl Bundle {
    /// Builds a bundle from distinct blocks, preserving their order.
    ///
    /// # Errors
    /// Fails if there are no blocks, or too many.
    pub fn of(backend_id: Uuid, number: u32, blocks: &[Block]) -> Result<Self, BackendError> {
        let row = |block: &Block| {
            let len = Ipld::Integer(block.data.len() as i128);
            vec![Ipld::Bytes(block.cid.to_bytes()), len]
        };

        // The number is stored in the label, so it changes the root.
        let bundle_id = Uuid::from_u128(number.into());
        let label =
            label::encode(backend_id, bundle_id, 0, blocks.iter().map(row)).map_err(build_error)?;
        let label = Block::raw(label.into());

        let entry = |name: String, id: &Cid, len: usize| {
            let link = Link { cid: raw_cid(id), size: 0, tsize: len as u64 };
            DirectoryEntry { name, link }
        };
        let mut entries: Vec<DirectoryEntry> = blocks
            .iter()
            .map(|block| entry(block.cid.to_string(), &block.cid, block.data.len()))
            .collect();
        entries.push(entry(LABEL.to_owned(), &label.cid, label.data.len()));

        let mut nodes = Vec::new();
        let mut sink = |_: Cid, data: Bytes| {
            nodes.push(data);
            Ok(())
        };
        let link =
            build_directory(&Profile::UNIXFS_V1_2025, entries, &mut sink).map_err(build_error)?;
        // More than one node would mean that the directory has been sharded.
        let Ok([directory]) = <[Bytes; 1]>::try_from(nodes) else {
            return Err(build_error("too many for one directory"));
        };
        Ok(Self { root: link.cid, label, directory, blocks: blocks.to_vec() })
    }

    /// Encodes the bundle as a `CARv1`, with its single root first.
    ///
    /// # Errors
    /// Propagates encoder errors, which do not occur in practice.
    pub fn archive(&self) -> Result<VecDeque<Bytes>, BackendError> {
        let metadata = [(self.root, &self.directory), (self.label.cid, &self.label.data)];
        let mut seen = HashSet::new();
        let blocks = self.blocks.iter().map(|block| (raw_cid(&block.cid), &block.data));
        // Blocks with the same hash share one raw CID, and are written once.
        let sections = metadata.into_iter().chain(blocks).filter(|(id, _)| seen.insert(*id));
        archive(&[self.root], sections).map_err(build_error)
    }
}

/// The *dead set* of a bundle: the positions in its label of the blocks that have been deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Dead {
    pub(super) positions: BTreeSet<u32>,
}

impl Dead {
    /// Encodes the set as a base64url bitmap, least significant bit first.
    pub fn text(&self) -> String {
        let len = self.positions.last().map_or(0, |last| *last as usize / 8 + 1);
        let mut bits = vec![0u8; len];
        for position in &self.positions {
            bits[*position as usize / 8] |= 1 << (position % 8);
        }
        Base::Base64Url.encode(bits)
    }

    /// Parses the output of [`Self::text`].
    ///
    /// # Errors
    /// Fails if the text is not base64url or is too long.
    pub fn parse(text: &str) -> Result<Self> {
        let bits = Base::Base64Url.decode(text).map_err(|error| damaged(error.to_string()))?;
        if bits.len() > BLOCKS_MAX / 8 {
            return Err(damaged(format!("it lists more than {BLOCKS_MAX} blocks")));
        }
        let is_set = |position: &u32| bits[*position as usize / 8] & (1 << (position % 8)) != 0;
        Ok(Self { positions: (0..bits.len() as u32 * 8).filter(is_set).collect() })
    }

    /// Returns whether no block is deleted.
    pub fn is_empty(&self) -> bool {
        self.positions.is_empty()
    }
}

/// Splits blocks into groups that each fit in one bundle.
pub(super) fn split_into_bundles(blocks: Vec<Block>) -> Vec<Vec<Block>> {
    let mut parts: Vec<Vec<Block>> = Vec::new();
    let mut last_part_bytes = 0;
    for block in blocks {
        let len = block.data.len();
        let fits =
            |part: &&mut Vec<Block>| part.len() < BLOCKS_MAX && last_part_bytes + len <= BYTES_MAX;
        if let Some(part) = parts.last_mut().filter(fits) {
            part.push(block);
            last_part_bytes += len;
        } else {
            parts.push(vec![block]);
            last_part_bytes = len;
        }
    }

    parts
}

#[cfg(test)]
mod tests {
    use cairnfs_base::content::read_directory;

    use super::*;

    fn block(seed: u8, len: usize) -> Block {
        Block::raw(vec![seed; len].into())
    }

    #[tokio::test]
    async fn bundle_is_directory_of_blocks_named_by_cid() {
        let node = Bytes::from_static(&[0x0a, 0x02, 0x08, 0x01]);
        let blocks = [
            block(1, 10),
            block(2, 0),
            Block { cid: cid::of_dag_pb(&node), data: node.clone() },
            Block { cid: cid::v0(&cid::sha256(&node)), data: node.clone() },
        ];
        let bundle = Bundle::of(folder_id("f"), 0, &blocks).unwrap();
        let bytes: Vec<u8> = bundle.archive().unwrap().iter().flat_map(|p| p.to_vec()).collect();
        let mut reader = iroh_car::CarReader::new(&bytes[..]).await.unwrap();
        assert_eq!(reader.header().roots(), [bundle.root]);

        let mut all = std::collections::HashMap::new();
        while let Some((id, data)) = reader.next_block().await.unwrap() {
            assert!(all.insert(id, Bytes::from(data)).is_none(), "{id} appears twice");
        }

        let mut found = std::collections::BTreeMap::new();
        let mut load = |id: &Cid| Ok(all[id].clone());
        read_directory(&bundle.root, &mut load, &mut |entry| {
            found.insert(entry.name.clone(), all[&entry.link.cid].clone());
            Ok(())
        })
        .unwrap();
        assert_eq!(found.len(), 5);
        assert!(blocks.iter().all(|block| found[&block.cid.to_string()] == block.data));

        let label::ParsedLabel { backend: backend_id, rows, .. } =
            label::parse(&found[LABEL], label::Offsets::Implied).unwrap();
        assert_eq!(backend_id, folder_id("f"));

        let listed: Vec<(Cid, usize)> =
            rows.iter().map(|row| (row.cid, row.len as usize)).collect();
        let wanted: Vec<(Cid, usize)> = blocks.iter().map(|b| (b.cid, b.data.len())).collect();
        assert_eq!(listed, wanted);
    }

    #[test]
    fn bundle_is_deterministic_unless_numbered() {
        let blocks = [block(1, 10), block(2, 10)];
        let of = |folder, number| Bundle::of(folder_id(folder), number, &blocks).unwrap().root;
        assert_eq!(of("f", 0), of("f", 0));
        assert!(of("f", 0) != of("f", 1) && of("f", 0) != of("g", 0));
        // Existing bundles are looked up by root, so it must not change.
        assert_eq!(
            of("f", 0).to_string(),
            "bafybeihz4ltbtsmlviyjltgfth6ts3lvihjvot4tlakah6v7pualvoa6y4"
        );
        assert!(Bundle::of(folder_id("f"), 0, &[]).is_err());

        // A full bundle fits in one directory node.
        let max: Vec<Block> =
            (0..BLOCKS_MAX).map(|n| Block::raw(n.to_le_bytes().to_vec().into())).collect();
        assert!(Bundle::of(folder_id("f"), 0, &max).is_ok());
    }

    #[test]
    fn dead_list_encoding_is_compact() {
        for dead in [vec![], vec![0], vec![7, 8, 500], (0..512).collect()] {
            let dead = Dead { positions: dead.into_iter().collect() };
            assert!(dead.text().len() <= 86);
            assert_eq!(Dead::parse(&dead.text()).unwrap(), dead);
        }
        assert_eq!(Dead { positions: [0, 9].into() }.text(), "AQI");
        assert!(Dead::parse("?").is_err());
        assert!(Dead::parse(&"A".repeat(200)).is_err());
    }

    #[test]
    fn blocks_are_split_by_count_and_bytes() {
        let sizes = |blocks: Vec<Block>| {
            split_into_bundles(blocks).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(vec![]), [0usize; 0]);
        assert_eq!(sizes(vec![block(0, 1); 1025]), [512, 512, 1]);
        assert_eq!(sizes(vec![block(0, 2 << 20); 65]), [64, 1]);
    }
}
