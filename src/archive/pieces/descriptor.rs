//! Builds and recognises the root of one piece of a split export.
//!
//! A tree that is too large for one Filecoin piece is exported as several CAR files. The root of
//! each is a directory with two entries: the subtrees that this piece holds, and a *descriptor*
//! file that names the root of the whole tree.

use std::collections::HashSet;

use bytes::Bytes;
use cairnfs_base::content::{DirectoryEntry, Link, Node, Profile, build_directory, parse_node};
use cairnfs_base::types::{Block, Cid, WideCid, cid};
use serde::{Deserialize, Serialize};

use crate::error::ArchiveError;

const FORMAT: u32 = 1;
const DESCRIPTOR_NAME: &str = "cairn-piece.json";
const SUBTREES_NAME: &str = "subtrees";

/// The content of `cairn-piece.json`.
#[derive(Serialize, Deserialize)]
struct DescriptorFile {
    format: u32,
    /// The root of the whole tree.
    root: String,
    /// The number of this piece, counted from 1.
    piece: usize,
    /// The total number of pieces.
    pieces: usize,
}

/// Identifies the tree that a piece belongs to.
pub(crate) struct Descriptor {
    /// The root of the tree that was split.
    pub root: WideCid,
}

/// The root directory of a piece.
pub(crate) struct PieceRoot {
    pub cid: Cid,
    /// The blocks of the directory and of its descriptor file, the root first.
    pub blocks: Vec<Block>,
}

impl Descriptor {
    /// Builds the root of piece number `piece` of `pieces`, counted from 1.
    pub fn build(
        &self,
        piece: usize,
        pieces: usize,
        subtrees: impl Iterator<Item = Link>,
    ) -> Result<PieceRoot, ArchiveError> {
        let contents =
            DescriptorFile { format: FORMAT, root: self.root.to_string(), piece, pieces };
        let json = serde_json::to_vec(&contents).map_err(std::io::Error::other)?;
        let file = Block::raw(json.into());
        let len = file.data.len() as u64;
        let link = Link { cid: file.cid, size: len, tsize: len };
        let descriptor_entry = DirectoryEntry { name: DESCRIPTOR_NAME.into(), link };

        let mut blocks = vec![file];
        let mut add_directory = |entries| {
            build_directory(&Profile::UNIXFS_V1_2025, entries, &mut |cid, data| {
                blocks.push(Block { cid, data });
                Ok(())
            })
        };

        let mut entries: Vec<_> =
            subtrees.map(|link| DirectoryEntry { name: cid::text(&link.cid), link }).collect();
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        entries.dedup_by(|a, b| a.name == b.name);
        let subtrees_entry =
            DirectoryEntry { name: SUBTREES_NAME.into(), link: add_directory(entries)? };
        let root = add_directory(vec![descriptor_entry, subtrees_entry])?;

        // The blocks were added children first.
        blocks.reverse();
        Ok(PieceRoot { cid: root.cid, blocks })
    }

    /// Returns the blocks in which [`Self::build`] has wrapped the subtrees: the two directories
    /// and the descriptor file. Returns none unless `root` is the root of a piece.
    pub fn wrapper_blocks(
        root: &Cid,
        load: &dyn Fn(&Cid) -> std::io::Result<Option<Bytes>>,
    ) -> Result<Vec<Cid>, ArchiveError> {
        if Self::find(root, load)?.is_none() {
            return Ok(Vec::new());
        }

        let mut stack = vec![*root];
        let mut blocks = HashSet::new();
        while let Some(id) = stack.pop() {
            if !blocks.insert(id) {
                continue;
            }

            match load(&id)?.map(|data| parse_node(&id, &data)) {
                Some(Ok(Node::Directory { entries, .. })) if id == *root => {
                    stack.extend(entries.iter().map(|entry| entry.link.cid));
                }
                Some(Ok(Node::Shard { shards, .. })) => {
                    stack.extend(shards.iter().map(|shard| shard.cid));
                }
                // Do not descend into the subtrees themselves, which belong to the exported tree.
                _ => {}
            }
        }

        Ok(blocks.into_iter().collect())
    }

    /// Returns the descriptor under `root`, if that is the root of a piece.
    pub fn find(
        root: &Cid,
        load: &dyn Fn(&Cid) -> std::io::Result<Option<Bytes>>,
    ) -> Result<Option<Self>, ArchiveError> {
        if root.codec() != cid::DAG_PB {
            return Ok(None);
        }
        let Some(root_block) = load(root)? else { return Ok(None) };
        let Ok(Node::Directory { entries, .. }) = parse_node(root, &root_block) else {
            return Ok(None);
        };

        let [descriptor_entry, subtrees_entry] = entries.as_slice() else { return Ok(None) };
        if descriptor_entry.name != DESCRIPTOR_NAME || subtrees_entry.name != SUBTREES_NAME {
            return Ok(None);
        }

        let Some(json) = load(&descriptor_entry.link.cid)? else { return Ok(None) };
        match serde_json::from_slice::<DescriptorFile>(&json) {
            Ok(contents) if contents.format == FORMAT => {
                Ok(WideCid::parse(&contents.root).map(|root| Self { root }))
            }
            _ => Ok(None),
        }
    }
}
