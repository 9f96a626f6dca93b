//! Decides whether the checksums of an upload verify a whole replica, so that it need not be read
//! back.
//!
//! A backend's checksum covers only the request that carried it, but an upload skips the blocks
//! that the backend already has. Such a block needs other *evidence* that it is intact: either this
//! process has uploaded it recently, or it is part of the file's previous content, and that is
//! verified on the same backend. If any skipped block lacks evidence, the replica is read back.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_base::content::{parse_node, walk_post_order};
use cairnfs_base::types::{BackendId, Cid, cid};
use parking_lot::Mutex;

use crate::dag_walk::{children, stopped};

/// Number of uploaded blocks in each of two generations, at 8 bytes each.
const GENERATION_BLOCKS: usize = 1 << 17;
/// Limit on the skipped blocks of one file that are tracked.
const MAX_SKIPPED: usize = 1 << 18;
/// The map of edits is cleared when it reaches this size.
const MAX_EDITS: usize = 4096;
/// Number of earlier contents that are searched for a verified one.
const MAX_ANCESTORS: usize = 64;

/// The keys of the recently uploaded blocks. They are kept in two generations, so that old keys
/// expire a whole generation at a time and need no timestamps.
#[derive(Default)]
struct RecentUploads {
    /// When the current generation began.
    started_at: Option<Instant>,
    current: HashSet<u64>,
    previous: HashSet<u64>,
}

/// The recent uploads to all backends, and the recent edits of files.
#[derive(Default)]
pub(crate) struct Evidence {
    hasher: RandomState,
    uploads: Mutex<RecentUploads>,
    /// The content that each new one has replaced.
    edits: Mutex<HashMap<Cid, Cid>>,
}

/// The blocks of one file that its upload has skipped without evidence.
#[derive(Default)]
pub(crate) struct Skipped {
    blocks: HashSet<u64>,
    /// Whether more than [`MAX_SKIPPED`] blocks were skipped, so that `blocks` is incomplete.
    has_overflowed: bool,
}

impl Skipped {
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty() && !self.has_overflowed
    }

    fn add(&mut self, key: u64) {
        if self.blocks.len() < MAX_SKIPPED {
            self.blocks.insert(key);
        } else {
            self.has_overflowed = true;
        }
    }
}

impl Evidence {
    /// Returns the hash that stands for `block` on backend `id`. It takes less memory than the
    /// pair.
    fn key(&self, id: &BackendId, block: &Cid) -> u64 {
        self.hasher.hash_one((id, block))
    }

    /// Locks the recent uploads. Begins a new generation if the current one is full or older than
    /// `max_age`. The current one is then kept as the previous one, unless it is older than twice
    /// `max_age`.
    fn lock_uploads(&self, max_age: Duration) -> parking_lot::MutexGuard<'_, RecentUploads> {
        let mut uploads = self.uploads.lock();
        let elapsed = uploads.started_at.map_or(Duration::MAX, |started_at| started_at.elapsed());
        if elapsed > max_age || uploads.current.len() >= GENERATION_BLOCKS {
            let current = std::mem::take(&mut uploads.current);
            uploads.previous = if elapsed / 2 > max_age { HashSet::new() } else { current };
            uploads.started_at = Some(Instant::now());
        }
        uploads
    }

    /// Notes that this process uploads `block` to backend `id`, which lacked it. Later uploads may
    /// then skip the block without needing a read-back, until the note expires.
    pub fn note_upload(&self, id: &BackendId, block: &Cid, max_age: Duration) {
        let key = self.key(id, block);
        self.lock_uploads(max_age).current.insert(key);
    }

    /// Notes that an upload has skipped a present block. It is added to `skipped` unless this
    /// session has uploaded it recently.
    pub fn note_skip(&self, id: &BackendId, block: &Cid, max_age: Duration, skipped: &mut Skipped) {
        let key = self.key(id, block);
        let uploads = self.lock_uploads(max_age);
        if !uploads.current.contains(&key) && !uploads.previous.contains(&key) {
            skipped.add(key);
        }
    }

    /// Adds a node to `skipped` whose whole subtree the upload has skipped.
    pub fn note_skipped_subtree(&self, id: &BackendId, node: &Cid, skipped: &mut Skipped) {
        skipped.add(self.key(id, node));
    }

    /// Notes that a file's content `old` was replaced by `new`.
    pub fn note_edit(&self, old: Cid, new: Cid) {
        let mut edits = self.edits.lock();
        if edits.len() >= MAX_EDITS {
            edits.clear();
        }
        edits.insert(new, old);
    }

    /// Returns the earlier contents of a file, newest first.
    pub fn ancestors(&self, root: &Cid) -> impl Iterator<Item = Cid> {
        let predecessor = |content: &Cid| self.edits.lock().get(content).copied();
        std::iter::successors(predecessor(root), predecessor).take(MAX_ANCESTORS)
    }

    /// Returns whether every block in `skipped` is part of `ancestor`, an earlier content of the
    /// file. `load` supplies the nodes of `ancestor`; if one is unavailable, the result is false.
    pub fn covers(
        &self,
        id: &BackendId,
        ancestor: &Cid,
        mut skipped: Skipped,
        load: impl Fn(&Cid) -> Option<Bytes>,
    ) -> bool {
        skipped.blocks.remove(&self.key(id, ancestor));
        // Load every node of `ancestor`, and remove its children from `skipped`.
        let walked = walk_post_order(
            ancestor,
            &mut |block| Ok(block.codec() != cid::RAW),
            &mut |node| load(node).ok_or_else(stopped),
            &mut |node, data| {
                for child in children(&parse_node(node, data)?) {
                    skipped.blocks.remove(&self.key(id, &child.cid));
                }
                Ok(())
            },
        );
        walked.is_ok() && skipped.is_empty()
    }
}
