//! Verifies a replica through the objects that hold its blocks, each of which is read whole.
//!
//! An object that was read since the replica's last verification is not read again. The replica's
//! new date is then that of the earliest read which it relies on. So the files of one pack cost one
//! download together, and taking the oldest replicas first takes the longest unread packs first.

use std::sync::Arc;

use bytes::Bytes;
use cairnfs_backends::{Backend, ErrorKind, PackHealth};
use cairnfs_base::content::{inline_block, is_self_contained, parse_node};
use cairnfs_base::types::{BackendId, Cid, Timestamp, cid};
use cairnfs_metadata::CopyRecord;

use super::budget::Budget;
use super::edits::verified_blocks;
use super::outcome::outcome_of;
use super::read_back::Found;
use super::read_log::{self, ObjectRead};
use crate::backend::calls::BackendCalls;
use crate::dag_walk::{Child, VisitedBlocks, all_children};
use crate::error::{ReplicationError, Result};
use crate::machine::Outcome;
use crate::shared::Shared;

/// The number of reads of separate blocks that are recorded together.
const READS_PER_RECORD: usize = 1024;

/// What is known about a replica.
#[derive(Clone, Copy)]
pub(crate) enum Finding {
    Now(Found),
    /// Each block was intact at this time or later.
    IntactAt(Timestamp),
}

impl Finding {
    /// Converts the finding into an outcome, and logs any damage.
    pub fn outcome(self, id: &BackendId, root: &Cid) -> Outcome {
        match self {
            Self::Now(found) => outcome_of(id, root, found),
            Self::IntactAt(time) => Outcome::Scrubbed(time),
        }
    }
}

/// The result of reading a replica.
pub(crate) struct Scrubbed {
    /// `None` if the budget ran out first.
    pub finding: Option<Finding>,
    pub bytes_read: u64,
}

/// Why a walk ends before its last block.
enum Stop {
    OutOfBudget,
    Damage(Found),
    Failed(ReplicationError),
}

impl<E: Into<ReplicationError>> From<E> for Stop {
    fn from(error: E) -> Self {
        Self::Failed(error.into())
    }
}

/// The verification of one replica.
pub(crate) struct PackReader<'r> {
    shared: &'r Shared,
    backend: &'r Arc<dyn Backend>,
    calls: &'r BackendCalls,
    copy: &'r CopyRecord,
    /// Whether the reads count against the backend's budget, and stop at its end.
    uses_budget: bool,
    /// Only reads after this time count.
    since: Timestamp,
    /// The time of the earliest read that has counted.
    earliest: Timestamp,
    bytes_read: u64,
    /// The pack of the previous block, which usually has the next one too.
    last_pack: Option<(String, ObjectRead)>,
    /// The reads of separate blocks that are not recorded yet. Only a walk that is interrupted needs
    /// them again.
    block_reads: Vec<(String, ObjectRead)>,
}

impl<'r> PackReader<'r> {
    pub fn new(
        shared: &'r Shared,
        backend: &'r Arc<dyn Backend>,
        calls: &'r BackendCalls,
        copy: &'r CopyRecord,
    ) -> Self {
        let trusted_since =
            shared.machine.locations().get(&copy.backend).map(|location| location.trusted_since);
        Self {
            shared,
            backend,
            calls,
            copy,
            uses_budget: false,
            since: copy.at.max(trusted_since.unwrap_or_default()),
            earliest: shared.clock.now(),
            bytes_read: 0,
            last_pack: None,
            block_reads: Vec::new(),
        }
    }

    pub(super) fn within_budget(self) -> Self {
        Self { uses_budget: true, ..self }
    }

    /// Disregards the reads up to `time`.
    pub fn only_after(self, time: Timestamp) -> Self {
        Self { since: self.since.max(time), ..self }
    }

    fn id(&self) -> &'r BackendId {
        &self.copy.backend
    }

    /// Verifies the replica, which is one of the content `root`.
    pub fn verify(mut self, root: &Cid) -> Result<Scrubbed> {
        let walked = self.walk(root);
        if matches!(walked, Err(Stop::OutOfBudget | Stop::Failed(_))) {
            read_log::record(self.shared, self.id(), &self.block_reads)?;
        }

        let finding = match walked {
            Ok(()) => Some(Finding::IntactAt(self.earliest)),
            Err(Stop::Damage(found)) => Some(Finding::Now(found)),
            Err(Stop::OutOfBudget) => None,
            Err(Stop::Failed(error)) => return Err(error),
        };
        Ok(Scrubbed { finding, bytes_read: self.bytes_read })
    }

    fn walk(&mut self, root: &Cid) -> Result<(), Stop> {
        let size = self.shared.namespace.content(root)?.map_or(0, |record| record.size);
        let unchanged = verified_blocks(self.shared, root, self.copy);
        let mut visited = VisitedBlocks::default();
        let mut stack = vec![Child::with_file_size(*root, size)];
        while let Some(block) = stack.pop() {
            if self.shared.is_stopped() {
                return Err(ReplicationError::ShuttingDown.into());
            }
            let is_unchanged = block.cid != *root && unchanged.contains(&block.cid);
            if is_unchanged || is_self_contained(&block.cid) || !visited.insert(&block.cid) {
                continue;
            }

            let data = match inline_block(&block.cid) {
                Some(data) => Some(data),
                None => self.verify_block(&block)?,
            };
            if !block.is_raw_leaf() {
                let data = match data {
                    Some(data) => data,
                    None => self.load_node(&block)?,
                };
                // In reverse, so that the blocks are visited in the order of the file.
                stack.extend(all_children(&parse_node(&block.cid, &data)?).into_iter().rev());
            }
        }

        Ok(())
    }

    /// Makes sure that a read which counts has found a block intact. Returns the block's data if it
    /// had to be read by itself.
    fn verify_block(&mut self, block: &Child) -> Result<Option<Bytes>, Stop> {
        let pack = self.backend.pack_layout().and_then(|layout| layout.pack_of(&block.cid));
        let mut read = pack.map(|pack| self.verify_pack(pack)).transpose()?;
        let name = || block.cid.to_string();
        if read.is_none_or(|read| read.health == PackHealth::Damaged) {
            read = read_log::read_after(self.shared, self.id(), &name(), self.since)?;
        }
        if let Some(read) = read {
            self.earliest = self.earliest.min(read.at);
            return Ok(None);
        }

        let at = self.shared.clock.now();
        let data = self.download(block)?;
        self.block_reads.push((name(), ObjectRead { at, health: PackHealth::Intact }));
        if self.block_reads.len() >= READS_PER_RECORD {
            read_log::record(self.shared, self.id(), &std::mem::take(&mut self.block_reads))?;
        }
        Ok(Some(data))
    }

    /// Returns a read of `pack` that counts, and reads the pack if there is none.
    fn verify_pack(&mut self, pack: String) -> Result<ObjectRead, Stop> {
        if let Some((last, read)) = &self.last_pack
            && *last == pack
        {
            return Ok(*read);
        }

        let shared = self.shared;
        let _lock = shared.scrub.pack_locks.lock(&pack);
        let read = match read_log::read_after(shared, self.id(), &pack, self.since)? {
            Some(read) => read,
            None => self.read_pack(&pack)?,
        };
        self.last_pack = Some((pack, read));
        Ok(read)
    }

    fn read_pack(&mut self, pack: &str) -> Result<ObjectRead, Stop> {
        let at = self.shared.clock.now();
        let backend = self.backend;
        let Some(layout) = backend.pack_layout() else {
            return Ok(ObjectRead { at, health: PackHealth::Damaged });
        };
        let len = layout.pack_len(pack).unwrap_or(0);
        self.admit(len)?;
        let health = self.calls.wait(layout.verify_pack(pack))?;
        self.count(len)?;

        if health != PackHealth::Intact {
            self.shared.scrub.add_weak_pack(self.id(), pack);
        }
        let read = ObjectRead { at, health };
        read_log::record(self.shared, self.id(), &[(pack.to_owned(), read)])?;
        Ok(read)
    }

    /// Returns the data of a node that is known to be intact on the backend.
    fn load_node(&mut self, node: &Child) -> Result<Bytes, Stop> {
        // Whatever keeps the local store from supplying it, the backend can.
        match self.shared.fetcher.here(&node.cid) {
            Ok(Some(data)) => Ok(data),
            Ok(None) | Err(_) => self.download(node),
        }
    }

    /// Downloads one block, and checks its hash.
    fn download(&mut self, block: &Child) -> Result<Bytes, Stop> {
        // A node is small, and its length is not known beforehand.
        self.admit(block.len.unwrap_or(1))?;
        let data = match self.calls.wait(self.backend.get(&block.cid, None)) {
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Corrupt => {
                return Err(Stop::Damage(Found::Wrong));
            }
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::NotFound => {
                return Err(Stop::Damage(Found::Missing));
            }
            data => data?,
        };

        self.count(data.len() as u64)?;
        if cid::verify(&block.cid, &data) == cid::Verdict::Match {
            Ok(data)
        } else {
            Err(Stop::Damage(Found::Wrong))
        }
    }

    fn admit(&self, bytes: u64) -> Result<(), Stop> {
        let admits = |budget: &mut Budget| budget.admits(bytes);
        if self.uses_budget && Budget::update(self.shared, self.id(), admits)? == Some(false) {
            return Err(Stop::OutOfBudget);
        }
        Ok(())
    }

    fn count(&mut self, bytes: u64) -> Result<()> {
        self.bytes_read += bytes;
        if self.uses_budget {
            Budget::update(self.shared, self.id(), |budget| budget.spend(bytes))?;
        }
        Ok(())
    }
}
