//! The interface between the sources of a copy and its sinks.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use cairnfs_base::content::{
    self, ContentError, LeafSpan, Run, inline_block, parse_node, runs, zeros_for,
};
use cairnfs_base::types::{Block, Cid, Name};

use super::node::{Content, Node};
use super::path::TreePath;
use crate::backup::error::{BackupError, Result};

/// The number of leaves of a file that are announced before the first of them is loaded.
const PREFETCHED_LEAVES: usize = 16;

/// The position of an entry below the top.
#[derive(Clone)]
pub struct Place {
    /// The number that the sink has given to the entry's directory.
    pub directory: u64,
    pub name: Name,
}

/// One step of a walk. Each `path` leads from the top of the source.
pub enum Step {
    /// A name, or without a `place` the top. A directory precedes its entries.
    Entry { place: Option<Place>, path: TreePath, node: Node },
    /// The end of a directory's entries. Only now is the origin of `node` known for certain.
    /// Unless the directory `is_complete`, it may have had further entries.
    Filled { directory: u64, path: TreePath, node: Node, is_complete: bool },
    /// Something at or below `path` that the source cannot supply.
    Lost { path: TreePath, reason: String },
    /// A block that the source has generated for a volume, and cannot supply later. The next node
    /// whose content is marked as stored refers to it.
    Block(Block),
}

/// Takes one step. For a directory, it returns the number by which later steps refer to it, or
/// `None` to skip its entries. The result of any other step is ignored.
pub type Visit<'v> = &'v mut dyn FnMut(Step) -> Result<Option<u64>>;

/// Receives some data of a file, and its offset.
pub type WriteAt<'w> = &'w mut dyn FnMut(u64, &[u8]) -> Result<()>;

/// A tree that can be copied.
pub trait Source {
    fn walk(&self, visit: Visit<'_>) -> Result<()>;

    fn data(&self) -> &dyn FileData;

    /// Returns whether the source would lack `path` even if that had existed, as a backup lacks
    /// what it excludes. `directory` is the parent of `path`, if the source has it.
    fn omits(&self, _directory: Option<&Node>, _path: &[u8], _is_directory: bool) -> Result<bool> {
        Ok(false)
    }
}

/// The contents of a source's files. An error that affects only one file is `Damaged`.
pub trait FileData {
    /// Returns a verified block of the content `root`.
    fn block(&self, root: &Cid, id: &Cid) -> Result<Bytes>;

    /// Returns whether the contents have blocks. Those of a plain file can only be read.
    fn has_blocks(&self) -> bool {
        true
    }

    /// Starts fetching a leaf that will be loaded soon.
    fn prefetch(&self, _leaf: &LeafSpan) {}

    /// Fails if `content` is known to be unreadable. Sinks call this before they copy it.
    fn check(&self, _content: &Content) -> Result<()> {
        Ok(())
    }

    /// Passes a content to `write` in the order of its offsets. What it skips is zeros.
    fn read(&self, content: &Content, write: WriteAt<'_>) -> Result<()> {
        read_blocks(self, content, write)
    }

    /// Returns the source's parts, if it is much cheaper to read many leaves at once.
    fn parts(&self) -> Option<&dyn Parts> {
        None
    }
}

/// A block of a file's DAG.
pub enum Piece {
    /// A block that was loaded, with the content that it holds itself, which may be none.
    Loaded { cid: Cid, offset: u64, data: Bytes },
    /// A leaf that was not loaded.
    Leaf { cid: Cid, offset: u64, len: u64 },
}

impl Piece {
    /// Returns the bytes of the file that the block holds itself.
    pub fn range(&self) -> Range<u64> {
        match self {
            Self::Loaded { offset, data, .. } => *offset..offset + data.len() as u64,
            Self::Leaf { offset, len, .. } => *offset..offset + len,
        }
    }
}

/// Leaves that are stored together in parts, each of which is read from its start. A sink first
/// finds out which leaves it needs, and then takes them in whatever order they are stored.
pub trait Parts {
    /// Visits the blocks of a file in order, each node before its children. A leaf or subtree of
    /// zeros is visited only once, so a gap between the pieces is a hole.
    fn pieces(&self, content: &Content, visit: &mut dyn FnMut(Piece) -> Result<()>) -> Result<()>;

    /// Passes the block `id` to `visit`, along with all others that are stored with it. `visit`
    /// must not call the source.
    fn read_around(&self, id: &Cid, visit: &mut dyn FnMut(&Block) -> Result<()>) -> Result<()>;

    /// Returns whether a block is a leaf, without loading it.
    fn is_leaf(&self, id: &Cid) -> Result<bool>;

    /// Announces that `content` is going to be loaded block by block, so that its leaves are kept
    /// if they are read before that.
    fn expect(&self, content: &Content) -> Result<()>;
}

/// Returns the file content that a leaf holds.
pub fn leaf_content(block: &Block) -> Result<Bytes> {
    match parse_node(&block.cid, &block.data)? {
        content::Node::Raw(data) | content::Node::File { data, .. } => Ok(data),
        _ => Err(BackupError::Damaged(format!("block {} is not part of a file", block.cid))),
    }
}

/// Implements [`FileData::read`] by loading one leaf after the other.
pub fn read_blocks(
    source: &(impl FileData + ?Sized),
    content: &Content,
    write: WriteAt<'_>,
) -> Result<()> {
    // A dag-pb leaf is loaded to recognise it, and its data is needed right after that.
    let last_loaded = Cell::new(None::<Block>);
    let mut load = |id: &Cid| -> Result<Bytes, ContentError> {
        let data = source.block(&content.root, id)?;
        last_loaded.set(Some(Block { cid: *id, data: data.clone() }));
        Ok(data)
    };

    let mut write_leaf = |(leaf, loaded): (LeafSpan, Option<Block>)| {
        let data = match loaded.map(|block| block.data).or_else(|| inline_block(&leaf.cid)) {
            Some(data) => data,
            None => source.block(&content.root, &leaf.cid)?,
        };
        let data = leaf_content(&Block { cid: leaf.cid, data })?;
        if data.len() as u64 != leaf.len {
            return Err(BackupError::Damaged(format!("block {} has the wrong size", leaf.cid)));
        }
        write(leaf.offset, &data)
    };

    let mut announced = VecDeque::new();
    let mut visit = |run| {
        if let Run::Leaf(leaf) = run {
            let loaded = last_loaded.take().filter(|block| block.cid == leaf.cid);
            if loaded.is_none() {
                source.prefetch(&leaf);
            }
            announced.push_back((leaf, loaded));
        }
        if announced.len() > PREFETCHED_LEAVES {
            announced.pop_front().map(&mut write_leaf).transpose()?;
        }
        Ok(ControlFlow::Continue(()))
    };

    // Only a file that is larger than one block is searched for subtrees of zeros.
    let zeros = (content.size > Block::MAX_LEN as u64).then(|| zeros_for(&content.root));
    let whole_file = 0..content.size;
    runs(&content.link(), &[whole_file], zeros, &mut load, &mut visit)?;
    announced.into_iter().try_for_each(write_leaf)
}

/// Announces every content of `source` to its [`Parts`], if it has any.
pub fn expect_all(source: &dyn Source, check: &mut dyn FnMut() -> Result<()>) -> Result<()> {
    let Some(parts) = source.data().parts() else { return Ok(()) };
    source.walk(&mut |step| {
        check()?;
        if let Step::Entry { node: Node { content: Some(content), .. }, .. } = &step {
            parts.expect(content)?;
        }
        Ok(Some(0))
    })
}
