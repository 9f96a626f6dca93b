//! Reads the directory listings and file DAGs of backups.
//!
//! Parts can only be read from their start. A *tree* part holds directories and interior nodes, and
//! is copied into the temporary database when one of its blocks is first needed. Leaves are in
//! *data* parts. The walk of a file reports its leaves without loading them, so that callers can
//! read them part by part.

pub(super) mod blocks;
mod listing;

use std::collections::{BTreeMap, HashSet};
use std::io::{Seek, Write};

use bytes::Bytes;
use cairnfs_base::content::{Node, inline_block, parse_node, zeros_for};
use cairnfs_base::types::{Block, Cid, cid};
use rusqlite::{OptionalExtension, params};
use tempfile::SpooledTempFile;

pub(super) use self::listing::{Listing, MAX_ENTRY_BYTES};
use super::error::{BackupError, Result, catch_damage};
use super::index::{Index, PartKind};
use super::manifest::Entry;
use super::repository::Repository;
use crate::copy::source::Piece;

/// Size above which a listing moves to a temporary file.
const LISTING_IN_MEMORY: usize = 64 << 10;
/// Maximum depth of a file's DAG.
const MAX_DEPTH: usize = 64;

/// A block of a file's DAG, with the range of the file that it covers.
#[derive(Clone, Copy)]
struct Subtree {
    cid: Cid,
    offset: u64,
    len: u64,
    depth: usize,
}

/// A depth-first walk of a file's DAG, which [`Reader::next_piece`] advances.
pub(super) struct FileWalk {
    /// The subtrees that are still to be visited, the next one last.
    stack: Vec<Subtree>,
    root: Cid,
    /// The subtrees of zeros that have been visited, with their lengths.
    visited_zeros: Vec<(Cid, u64)>,
}

impl FileWalk {
    pub fn new(root: Cid, size: u64) -> Self {
        let stack = vec![Subtree { cid: root, offset: 0, len: size, depth: 0 }];
        Self { stack, root, visited_zeros: Vec::new() }
    }

    /// Takes the next subtree. One of zeros is returned only the first time.
    fn next_subtree(&mut self) -> Option<Subtree> {
        loop {
            let subtree = self.stack.pop()?;
            let key = (subtree.cid, subtree.len);
            if self.visited_zeros.contains(&key) {
                continue;
            }
            if subtree.cid != self.root && zeros_for(&self.root).is_full_subtree(&subtree.cid) {
                self.visited_zeros.push(key);
            }
            return Some(subtree);
        }
    }
}

/// Reads the blocks of a target, and records the damage that it finds.
pub(super) struct Reader<'t> {
    target: &'t Repository,
    pub index: Index,
    /// The parts that were copied into the table `nodes`.
    loaded_parts: HashSet<usize>,
    /// The damage found so far, by the part's position in the index.
    pub damage: BTreeMap<usize, String>,
}

impl<'t> Reader<'t> {
    pub fn new(target: &'t Repository, index: Index) -> Result<Self> {
        index.db.execute_batch("CREATE TABLE nodes (cid BLOB PRIMARY KEY, data BLOB)")?;
        Ok(Self { target, index, loaded_parts: HashSet::new(), damage: BTreeMap::new() })
    }

    /// Passes the intact blocks of a part to `visit`. Returns whether the part is whole. If not,
    /// its damage is recorded, also in the target, and the blocks that were not read leave the
    /// index.
    pub fn read_part(
        &mut self,
        number: usize,
        visit: &mut dyn FnMut(&Index, Block) -> Result<()>,
    ) -> Result<bool> {
        let index = &self.index;
        let part = &self.index.parts[number];
        let mut intact_cids = HashSet::new();
        let read_result = self.target.read_part(&part.name, &mut |block| {
            intact_cids.insert(cid::bytes(&block.cid));
            visit(index, block)
        });

        let reason = match catch_damage(read_result)? {
            Ok(()) if intact_cids.len() as u64 >= part.blocks => return Ok(true),
            Ok(()) => "the part is truncated".to_owned(),
            Err(reason) => reason,
        };
        let is_new_damage = self.damage.insert(number, reason).is_none() && !part.suspect;
        if is_new_damage {
            self.target.store.remember_damage(&part.marker());
        }

        forget_lost_blocks(index, number, &intact_cids)?;
        Ok(false)
    }

    /// Copies a part into the table `nodes`, unless it is there already.
    pub fn load_part(&mut self, number: usize) -> Result<()> {
        if self.loaded_parts.insert(number) {
            self.read_part(number, &mut |index, block| {
                let mut insert =
                    index.db.prepare_cached("INSERT OR IGNORE INTO nodes VALUES (?, ?)")?;
                insert.execute(params![cid::bytes(&block.cid), block.data.as_ref()])?;
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns a block of a tree, from any part that has it intact.
    pub fn block(&mut self, id: &Cid) -> Result<Bytes> {
        if let Some(data) = inline_block(id) {
            return Ok(data);
        }

        let mut holders = self.index.holders(id)?.into_iter();
        loop {
            if let Some(data) = self.loaded_block(id)? {
                return Ok(data.into());
            }
            let next_part = holders.next().ok_or_else(|| missing(id))?;
            self.load_part(next_part)?;
        }
    }

    /// Looks a block up in the table `nodes`, which has the blocks of the parts loaded so far.
    fn loaded_block(&self, id: &Cid) -> Result<Option<Vec<u8>>> {
        let mut select = self.index.db.prepare_cached("SELECT data FROM nodes WHERE cid = ?")?;
        Ok(select.query_row([cid::bytes(id)], |row| row.get(0)).optional()?)
    }

    /// Visits the blocks of a file of `size` bytes in order, each node before its children. A leaf
    /// or subtree of zeros is visited only once, so a gap between the pieces is a hole.
    pub fn pieces(
        &mut self,
        root: Cid,
        size: u64,
        visit: &mut dyn FnMut(&Index, Piece) -> Result<()>,
    ) -> Result<()> {
        let mut walk = FileWalk::new(root, size);
        while let Some(piece) = self.next_piece(&mut walk)? {
            visit(&self.index, piece)?;
        }
        Ok(())
    }

    /// Returns whether a block is a leaf, which is read only with the rest of its part.
    pub fn is_in_data_part(&self, id: &Cid) -> Result<bool> {
        let is_data = |number: &usize| self.index.parts[*number].kind == PartKind::Data;
        Ok(self.index.holders(id)?.iter().any(is_data))
    }

    /// Returns the next block of a file, each node before its children.
    pub fn next_piece(&mut self, walk: &mut FileWalk) -> Result<Option<Piece>> {
        let Some(Subtree { cid, offset, len, depth }) = walk.next_subtree() else {
            return Ok(None);
        };
        let is_inline = inline_block(&cid).is_some();
        let is_stored_leaf =
            !is_inline && (cid.codec() == cid::RAW || self.is_in_data_part(&cid)?);
        if is_stored_leaf {
            return Ok(Some(Piece::Leaf { cid, offset, len }));
        }

        let (data, links, size) = match parse_node(&cid, &self.block(&cid)?)? {
            Node::Raw(data) => (data.clone(), Vec::new(), data.len() as u64),
            Node::File { data, links, size, .. } if depth < MAX_DEPTH => (data, links, size),
            _ => return Err(BackupError::Damaged(format!("{cid} is not a valid file"))),
        };
        if size != len {
            return Err(BackupError::Damaged(format!("{cid} has {size} bytes, not {len}")));
        }

        // Push the children from last to first, so that the first is visited next.
        let mut child_offset = offset + len;
        for link in links.iter().rev().filter(|link| link.size > 0) {
            child_offset -= link.size;
            walk.stack.push(Subtree {
                cid: link.cid,
                offset: child_offset,
                len: link.size,
                depth: depth + 1,
            });
        }
        Ok(Some(Piece::Loaded { cid, offset, data }))
    }

    /// Opens the listing of a directory, and marks its blocks with [`Index::mark_seen`].
    pub fn listing(&mut self, directory: &Entry) -> Result<Listing> {
        Ok(Listing::new(self.listing_text(directory.listing_cid()?)?))
    }

    /// Like [`Self::listing`], but returns the text of the listing with the CID `root`.
    pub fn listing_text(&mut self, root: Cid) -> Result<SpooledTempFile> {
        let mut text = tempfile::spooled_tempfile(LISTING_IN_MEMORY);
        let mut stack = vec![root];
        while let Some(id) = stack.pop() {
            self.index.mark_seen(&id)?;
            match parse_node(&id, &self.block(&id)?)? {
                Node::Raw(data) => text.write_all(&data)?,
                node => stack.extend(node.children().into_iter().rev()),
            }
        }
        text.rewind()?;
        Ok(text)
    }

    /// Returns the name and damage of each part that was found damaged.
    pub fn damaged_parts(&self) -> impl Iterator<Item = (String, &str)> {
        self.damage
            .iter()
            .map(|(number, reason)| (self.index.parts[*number].object(), reason.as_str()))
    }
}

/// Removes the blocks of the part at position `number` from the index, except `intact_cids`.
fn forget_lost_blocks(index: &Index, number: usize, intact_cids: &HashSet<Vec<u8>>) -> Result<()> {
    let mut select = index.db.prepare_cached("SELECT cid FROM blocks WHERE part = ?")?;
    let listed_cids = select.query_map([number as u32], |row| row.get(0))?;
    for id in listed_cids.collect::<Result<Vec<Vec<u8>>, _>>()? {
        if !intact_cids.contains(&id) {
            let sql = "DELETE FROM blocks WHERE cid = ? AND part = ?";
            index.db.prepare_cached(sql)?.execute(params![id, number as u32])?;
        }
    }
    Ok(())
}

/// Returns the error for a block that no part has intact.
pub(super) fn missing(id: &Cid) -> BackupError {
    BackupError::Damaged(format!("block {id} is in no intact part"))
}
