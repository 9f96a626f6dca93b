//! Limits on how far an imported archive may expand; `docs/reference/formats.md` lists them.
//!
//! A DAG may link to one block many times, so a few kilobytes can expand to more files than any
//! disk holds. [`Totals`] are summed from the leaves up, once per distinct block. The cost of
//! checking the limits therefore depends on the size of the archive, not on its expanded size.

use std::sync::Arc;

use cairnfs_base::types::{ByteSize, grouped};

use super::error::ArchiveError;

/// Maximum directory levels below the root (4095 bytes of path, 2 per level).
pub(super) const MAX_DEPTH: u64 = 2048;
/// Maximum levels of nodes in one file.
const MAX_FILE_DEPTH: u64 = 64;
const MAX_FILE_SIZE: u64 = 1 << 50;
/// Leaves headroom in the volume's 64-bit byte counters.
const MAX_TOTAL_SIZE: u64 = 1 << 60;
/// Maximum directory entries, however many links the archive stores.
const MAX_ENTRIES: u64 = 1 << 28;
/// Any archive may expand to this many directory entries, and to as many file nodes and blocks.
const BASE_EXPANSION: u64 = 1 << 22;
/// Each link that an archive stores raises [`BASE_EXPANSION`] by this much.
const EXPANSION_PER_LINK: u64 = 256;
/// One file may have this many excess blocks (see [`Totals::excess_blocks`]).
const BASE_FILE_BLOCKS: u64 = 1 << 20;
/// Each link that an archive stores raises [`BASE_FILE_BLOCKS`] by this much.
const FILE_BLOCKS_PER_LINK: u64 = 16;
/// Blocks of this average size never count as expansion, so sparse files pass.
const TYPICAL_BLOCK_BYTES: u64 = 64 << 10;
/// A file node with more links than this counts as several nodes.
const TYPICAL_LINKS: usize = 1024;
/// Directory bytes that count as one node, because a directory is decoded at every occurrence.
const DIRECTORY_BYTES_PER_NODE: usize = 4096;
/// Maximum links queued by a traversal, at about 100 bytes of memory each.
pub(super) const MAX_PENDING: u64 = 1 << 20;
/// Memory budgeted per block. Its index row and totals take about 100 bytes.
const BUDGET_PER_BLOCK: u64 = 128;
/// Upper block limit, which applies when there is no memory budget.
const MAX_BLOCKS: u64 = 1 << 26;

/// The block limit and cancellation check for reading one archive.
#[derive(Clone)]
pub struct Allowance {
    /// The maximum number of distinct blocks.
    pub(super) blocks: u64,
    /// Fails once the operation has been cancelled.
    proceed: Arc<dyn Fn() -> std::io::Result<()> + Send + Sync>,
}

impl Default for Allowance {
    fn default() -> Self {
        Self { blocks: MAX_BLOCKS, proceed: Arc::new(|| Ok(())) }
    }
}

impl Allowance {
    /// Creates an allowance for `memory` bytes. `proceed` is called very often, and an error from
    /// it cancels the operation.
    pub fn new(
        memory: u64,
        proceed: impl Fn() -> std::io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self { blocks: (memory / BUDGET_PER_BLOCK).min(MAX_BLOCKS), proceed: Arc::new(proceed) }
    }

    /// Fails if the caller has cancelled the operation.
    pub(super) fn proceed(&self) -> std::io::Result<()> {
        (self.proceed)()
    }

    /// Returns the error for an archive that exceeds the block limit.
    pub(super) fn too_many_blocks(&self) -> ArchiveError {
        let memory_advice =
            if self.blocks < MAX_BLOCKS { ", or raise mount.memory_bytes" } else { "" };
        ArchiveError::Unusable(format!(
            "it has more than {} blocks (block limit); split it into several archives{memory_advice}",
            grouped(self.blocks)
        ))
    }
}

/// Returns a warning if an import with `memory` bytes would refuse an archive of `blocks` blocks.
pub fn import_warning(blocks: u64, memory: u64) -> Option<String> {
    let required_memory = blocks.saturating_mul(BUDGET_PER_BLOCK);
    if blocks > MAX_BLOCKS {
        Some(format!(
            "`cairn import` cannot read this archive, which has more than {} blocks; export its \
             folders separately, or use `cairn backup`",
            grouped(MAX_BLOCKS)
        ))
    } else if required_memory > memory {
        let mebibytes = required_memory.div_ceil(1 << 20);
        Some(format!("to import this archive, a volume needs mount.memory_bytes={mebibytes}MiB"))
    } else {
        None
    }
}

/// Returns the error for a traversal that exceeds [`MAX_PENDING`].
pub(super) fn too_many_pending() -> ArchiveError {
    ArchiveError::Unusable(format!(
        "it is too deep and wide: the nodes on one path have more than {} links (path limit); \
         import its subtrees separately",
        grouped(MAX_PENDING)
    ))
}

/// The kind of link from a node to its child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Edge {
    /// A name in a directory, or a root of the archive.
    Entry,
    /// A child shard of the same directory.
    Shard,
    /// A part of a file.
    Part,
    /// A link of a block that is not `UnixFS`. Such a DAG is stored, but never expanded.
    Opaque,
}

/// The expanded size of a block, with repeated blocks counted each time. All sums saturate.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    bytes: u64,
    /// Number of file blocks.
    blocks: u64,
    /// Number of directory entries and shards.
    entries: u32,
    /// Number of interior file nodes, plus the node count charged for large directory blocks.
    nodes: u32,
    /// Levels of directory entries below the block.
    depth: u32,
    /// Levels of nodes in the deepest file at or below the block.
    file_depth: u32,
}

impl Totals {
    /// Returns the totals of a block without links.
    pub fn leaf(len: u64) -> Self {
        Self { bytes: len, blocks: 1, ..Self::default() }
    }

    /// Returns the totals of an interior file node, before its children are added.
    pub fn file(size: u64, links: usize) -> Self {
        Self { nodes: links.div_ceil(TYPICAL_LINKS) as u32, ..Self::leaf(size) }
    }

    /// Returns the totals of a directory or shard of `len` bytes, before its children are added.
    pub fn directory(len: usize) -> Self {
        Self { nodes: (len / DIRECTORY_BYTES_PER_NODE) as u32, ..Self::default() }
    }

    /// Adds the totals of a child. The bytes of a file's part are not added, because the file's own
    /// size includes them.
    pub fn add(&mut self, edge: Edge, child: &Self) {
        if edge == Edge::Opaque {
            return;
        }

        let is_part = edge == Edge::Part;
        let new_entries = u32::from(!is_part);
        if !is_part {
            self.bytes = self.bytes.saturating_add(child.bytes);
        }

        self.blocks = self.blocks.saturating_add(child.blocks);
        self.entries = self.entries.saturating_add(child.entries).saturating_add(new_entries);
        self.nodes = self.nodes.saturating_add(child.nodes);
        self.depth = self.depth.max(child.depth + u32::from(edge == Edge::Entry));
        self.file_depth = self.file_depth.max(child.file_depth + u32::from(is_part));
    }

    /// Returns the number of blocks in excess of what typical blocks would need for this size.
    fn excess_blocks(&self) -> u64 {
        self.blocks.saturating_sub(self.bytes / TYPICAL_BLOCK_BYTES)
    }
}

/// Expansion statistics of a whole archive.
#[derive(Debug, Default)]
pub(super) struct DagStats {
    /// Totals of all roots, treated as the entries of one directory.
    pub roots: Totals,
    /// Number of links in the distinct blocks reachable from the roots.
    pub links: u64,
    /// A codec whose links could not be followed.
    pub unknown_codec: Option<u64>,
    /// A block is missing that could be a directory, or a shard of one.
    pub may_lack_directory: bool,
    /// Size of the largest file that has more than one block.
    largest_file: u64,
    /// The largest [`Totals::excess_blocks`] of any file.
    max_excess_blocks: u64,
}

impl DagStats {
    /// Records a file, or a part of one, whose totals are complete.
    pub fn add_file(&mut self, file: &Totals) {
        self.largest_file = self.largest_file.max(file.bytes);
        self.max_excess_blocks = self.max_excess_blocks.max(file.excess_blocks());
    }

    /// Returns the maximum number of entries that this archive may expand to.
    pub fn max_entries(&self) -> u64 {
        (BASE_EXPANSION + EXPANSION_PER_LINK * self.links).min(MAX_ENTRIES)
    }

    /// Fails with the first limit that is exceeded.
    pub fn check(&self) -> Result<(), ArchiveError> {
        const REPACK: &str = "repack the data with a standard chunker and layout";
        const SPLIT: &str = "split it into several archives";

        let refuse = |cause: String, limit: &str, advice: &str| {
            Err(ArchiveError::Unusable(format!("{cause} ({limit} limit); {advice}")))
        };
        let Self { roots: totals, links, largest_file, max_excess_blocks, .. } = self;
        // `depth` counts links. The link to the root and the link to the innermost entry add no
        // directory level, hence the 2.
        if u64::from(totals.depth) > MAX_DEPTH + 2 {
            let cause = format!("directories nest too deep, over {} levels", grouped(MAX_DEPTH));
            return refuse(cause, "depth", "import its subtrees separately");
        }

        if u64::from(totals.file_depth) > MAX_FILE_DEPTH {
            let cause = format!("a file's nodes nest too deep, over {MAX_FILE_DEPTH} levels");
            return refuse(cause, "depth", REPACK);
        }
        if *largest_file > MAX_FILE_SIZE {
            let cause = format!("a file is larger than {}", ByteSize(MAX_FILE_SIZE));
            return refuse(cause, "file size", "split that file or leave it out");
        }

        let expansion_cause = |max_count: u64, unit: &str| {
            format!(
                "its {} links expand to more than {} {unit}",
                grouped(*links),
                grouped(max_count)
            )
        };

        let max_count = self.max_entries();
        if u64::from(totals.entries) > max_count {
            let limit = if max_count == MAX_ENTRIES { "entry" } else { "expansion" };
            return refuse(expansion_cause(max_count, "directory entries"), limit, SPLIT);
        }

        let max_in_file = BASE_FILE_BLOCKS + FILE_BLOCKS_PER_LINK * links;
        if *max_excess_blocks > max_in_file {
            return refuse(
                expansion_cause(max_in_file, "small blocks in one file"),
                "expansion",
                REPACK,
            );
        }
        if totals.excess_blocks().max(totals.nodes.into()) > max_count {
            return refuse(expansion_cause(max_count, "nodes or small blocks"), "expansion", SPLIT);
        }
        if totals.bytes > MAX_TOTAL_SIZE {
            let cause = format!("its files total more than {}", ByteSize(MAX_TOTAL_SIZE));
            return refuse(cause, "total size", SPLIT);
        }
        Ok(())
    }
}
