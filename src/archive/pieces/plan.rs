//! Assigns the blocks of a DAG to Filecoin pieces, which are CAR files of a limited size.
//!
//! Blocks are assigned children first, and a new piece starts when the current one is full. Each
//! piece gets a root directory that links to its topmost blocks, so space for such a link is
//! reserved with each block, and released once its parent joins the same piece. Planning takes
//! about 200 bytes of memory per block.
//!
//! An *inline* block is contained in its own CID, and needs no section.

use std::collections::HashMap;

use cairnfs_base::content::Load;
use cairnfs_base::content::car::section_len;
use cairnfs_base::content::ipld::{Child, children};
use cairnfs_base::types::{ByteSize, Cid, WideCid, cid};

use crate::block_index::Key;
use crate::error::ArchiveError;

/// Reserved in each piece for the header and the fixed part of its root.
const FIXED_BYTES: u64 = 2048;

/// The most that a section grows if its block is stored under a raw CID: two bytes for a `CIDv0`,
/// and one for the length prefix.
const RAW_ALIAS_GROWTH: u64 = 3;

/// Returns the bytes reserved for a subtree in its piece's root: its link, its name, and a
/// generous share of HAMT shards.
fn entry_bytes(id: &Cid) -> u64 {
    200 + 3 * id.encoded_len() as u64
}

/// A block that has been assigned to a piece.
pub(super) struct PlannedBlock {
    pub key: Key,
    pub len: u32,
    /// The size of the block and its descendants in this piece.
    pub tsize: u64,
    /// All of the block's descendants are in the same piece.
    pub is_complete: bool,
    /// No complete block of the same piece links to this one, so the piece's root must.
    pub needs_root_link: bool,
}

/// The place of a block in the plan.
struct Assignment {
    piece: usize,
    /// The block's position in that piece.
    position: usize,
}

/// A block whose children are being assigned.
struct Frame {
    cid: Cid,
    /// `None` for an inline block, which needs no section.
    len: Option<u32>,
    remaining_children: std::vec::IntoIter<Child>,
    /// The nearest descendants that are not inline.
    descendants: Vec<Key>,
}

/// Fills one piece after another with blocks.
struct Planner {
    /// The maximum length of a piece, in bytes.
    capacity: u64,
    /// The pieces that are full.
    pieces: Vec<Vec<PlannedBlock>>,
    current: Vec<PlannedBlock>,
    /// The bytes of the current piece that are used or reserved.
    used_bytes: u64,
    assigned: HashMap<Key, Assignment>,
}

impl Planner {
    /// Adds a block to the current piece, or to a new one if it does not fit. Its `descendants`
    /// must already be assigned.
    fn assign(&mut self, id: &Cid, len: u32, descendants: &[Key]) -> Result<(), ArchiveError> {
        let bytes = section_len(id, len.into()) + RAW_ALIAS_GROWTH + entry_bytes(id);
        if FIXED_BYTES + bytes > self.capacity {
            return Err(ArchiveError::Unusable(format!(
                "block {id} of {} does not fit into a piece; raise --piece-size",
                ByteSize(len.into())
            )));
        }

        if self.used_bytes + bytes > self.capacity {
            self.pieces.push(std::mem::take(&mut self.current));
            self.used_bytes = FIXED_BYTES;
        }

        let piece = self.pieces.len();
        let position_if_complete = |key: &Key| {
            let assignment = self.assigned.get(key)?;
            let is_complete =
                assignment.piece == piece && self.current[assignment.position].is_complete;
            is_complete.then_some(assignment.position)
        };
        // This is `Some` only if every child is complete in this piece. The block is then complete
        // too, and its children no longer need links from the piece's root.
        let positions: Option<Vec<usize>> = descendants.iter().map(position_if_complete).collect();
        let mut tsize = u64::from(len);
        for position in positions.iter().flatten() {
            let child = &mut self.current[*position];
            tsize = tsize.saturating_add(child.tsize);
            if std::mem::take(&mut child.needs_root_link) {
                self.used_bytes -= entry_bytes(&child.key.cid());
            }
        }

        self.used_bytes += bytes;
        debug_assert!(self.used_bytes <= self.capacity, "a piece is overfull");

        let key = Key::of(id);
        let is_complete = positions.is_some();
        self.assigned.insert(key.clone(), Assignment { piece, position: self.current.len() });
        self.current.push(PlannedBlock { key, len, tsize, is_complete, needs_root_link: true });
        Ok(())
    }
}

/// Returns the blocks of each piece. No piece is longer than `capacity` bytes.
pub(super) fn plan(
    root: WideCid,
    capacity: u64,
    load: &mut Load<'_>,
) -> Result<Vec<Vec<PlannedBlock>>, ArchiveError> {
    let mut planner = Planner {
        capacity,
        pieces: Vec::new(),
        current: Vec::new(),
        used_bytes: FIXED_BYTES,
        assigned: HashMap::new(),
    };

    // The first frame is not a block. It is a stand-in parent whose only child is the root.
    let remaining_children = vec![Child::from(root)].into_iter();
    let mut stack =
        vec![Frame { cid: root.narrow(), len: None, remaining_children, descendants: Vec::new() }];
    while let Some(frame) = stack.last_mut() {
        let Some(Child { cid: id, inline, size }) = frame.remaining_children.next() else {
            let Some(finished) = stack.pop() else { break };
            match (finished.len, stack.last_mut()) {
                (Some(len), _) => planner.assign(&finished.cid, len, &finished.descendants)?,
                // An inline block has no section, so its descendants count as its parent's.
                (None, Some(parent)) => parent.descendants.extend(finished.descendants),
                (None, None) => {}
            }
            continue;
        };

        let is_inline = inline.is_some();
        if !is_inline {
            frame.descendants.push(Key::of(&id));
            if planner.assigned.contains_key(&Key::of(&id)) {
                continue;
            }

            // A raw block has no children, so it need not be loaded if its parent gives its size.
            if id.codec() == cid::RAW
                && let Some(len) = size.and_then(|len| len.try_into().ok())
            {
                planner.assign(&id, len, &[])?;
                continue;
            }
        }

        let data = match inline {
            Some(data) => data,
            None => load(&id)?,
        };
        let len = if is_inline { None } else { Some(data.len() as u32) };
        let remaining_children = children(&id, &data)?.into_iter();
        stack.push(Frame { cid: id, len, remaining_children, descendants: Vec::new() });
    }

    planner.pieces.push(planner.current);
    Ok(planner.pieces)
}
