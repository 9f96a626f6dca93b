//! Builds the DAG and the content record of a changed file, for commits, imports and point-in-time
//! views of the tree.
//!
//! The caller supplies the hashes of the changed leaves. The builder combines them with the
//! unchanged parts of the file's base content, and returns a commit: the new root CID and the
//! record that replication keeps for it.
//!
//! A file has a policy for each directory that links to it, and records refer to them by their
//! policy numbers.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cairnfs_base::content::{Changed, ContentError, Link, Zeros, holes, leaf, rebuild};
use cairnfs_base::runtime::Clock;
use cairnfs_base::telemetry;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Block, Cid, Ino, Timestamp};
use cairnfs_metadata::{
    Catalog, ContentCommit, ContentRecord, CopyRecord, CopyState, InodeRecord, VerifyMethod,
};
use cairnfs_replication::Replicator;
use cairnfs_store::LocalStore;

use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::policies::Policies;
use crate::error::Result;
use crate::options::VfsOptions;
use crate::read::demand_fetch::DemandFetch;
use crate::shared::Shared;

/// The input for building a file's new DAG: its base content, and the hashes of its changed leaves.
pub(crate) struct Rebuild<'r> {
    pub ino: Ino,
    /// The file's record, with the base content and the new modification time.
    pub record: &'r InodeRecord,
    /// The size of the base content.
    pub original_size: u64,
    /// The new size of the file.
    pub size: u64,
    /// The hashes of the changed leaves, and the runs of leaves that are now all zeros.
    pub changes: &'r Changed,
}

/// The commit of a changed file, and the blocks that must be stored for it.
pub(crate) struct BuiltContent {
    pub commit: ContentCommit,
    /// The new blocks, apart from the changed leaves.
    pub nodes: Vec<Block>,
}

/// The description of content that needs a record.
pub(crate) struct NewContent<'c> {
    /// The root CID, file size and total DAG size.
    pub link: Link,
    /// Number of blocks in the DAG.
    pub blocks: u64,
    /// The local store has all of the blocks.
    pub is_all_local: bool,
    /// The name of the content profile, or empty for the volume's own.
    pub profile: &'c str,
}

/// The committed content whose unchanged parts a new DAG reuses.
struct ReusedContent {
    link: Link,
    /// The local store has a complete replica.
    is_local: bool,
    /// The time at which the local replica was last verified.
    verified_at: Option<Timestamp>,
}

/// The DAG of a changed file. The default is that of an empty file.
#[derive(Default)]
struct Dag {
    root: Option<Link>,
    blocks: u64,
    hole_bytes: u64,
    /// The interior nodes that the base content does not have.
    new_nodes: Vec<Block>,
}

/// File content that an import has already written to the store.
#[derive(Debug, Clone)]
pub struct GraftContent {
    /// The root CID, file size and total DAG size.
    pub link: Link,
    /// Number of blocks in the DAG.
    pub blocks: u64,
    /// The name of the content profile, or empty for the volume's own.
    pub profile: String,
}

/// Returns the byte ranges of a file's old content that have been overwritten or truncated, sorted
/// and merged.
fn replaced_ranges(changes: &Changed, leaf_size: u64, old_size: u64, size: u64) -> Vec<Range<u64>> {
    let mut changed_runs: Vec<Range<u64>> =
        changes.leaves.keys().map(|index| *index..index + 1).collect();
    changed_runs.extend(changes.zeros.iter().cloned());
    changed_runs.sort_by_key(|run| run.start);

    let overwritten = changed_runs.iter().map(|run| run.start * leaf_size..run.end * leaf_size);
    let truncated = size.min(old_size)..old_size;
    let mut replaced: Vec<Range<u64>> = Vec::new();
    for range in overwritten.chain([truncated]) {
        match replaced.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => replaced.push(range),
        }
    }
    replaced
}

component! {
    /// Builds content. Attaching it to an inode is left to the caller.
    pub struct ContentBuilder(shared: &Shared, base: &Base) {
        hashed_bytes: AtomicU64 = AtomicU64::default(),
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        zeros: Arc<Zeros> = Arc::clone(&shared.zeros),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        fetch: Arc<DemandFetch> = Arc::clone(&base.fetch),
    }
}

impl ContentBuilder {
    /// Returns the commit of a changed file, and its new blocks apart from the changed leaves.
    /// Unlike [`Self::rebuild_content`], this includes the all-zero leaf if the changes use it.
    pub(crate) fn changed_nodes(
        &self,
        rebuild: &Rebuild<'_>,
        policy_numbers: Vec<u32>,
    ) -> Result<BuiltContent> {
        let mut built = self.rebuild_content(rebuild, policy_numbers)?;
        let leaf_level = 0;
        if let Some(link) = self.zeros.full(leaf_level)
            && !rebuild.changes.zeros.is_empty()
        {
            built.nodes.push(Block { cid: link.cid, data: self.zeros.leaf_block() });
        }
        Ok(built)
    }

    /// Like [`Self::changed_nodes`], but appends the new blocks to the local store.
    pub(crate) fn store_nodes(
        &self,
        rebuild: &Rebuild<'_>,
        policy_numbers: Vec<u32>,
    ) -> Result<ContentCommit> {
        let BuiltContent { commit, nodes } = self.changed_nodes(rebuild, policy_numbers)?;
        self.store.append(&nodes)?;
        Ok(commit)
    }

    /// Hashes one leaf, appends it to the local store, and returns its link.
    pub(crate) fn store_leaf(&self, bytes: Vec<u8>) -> Result<Link> {
        self.store.admit(bytes.len() as u64, self.budget.owed_bytes())?;
        self.count_hashed(bytes.len() as u64);
        let (link, block) = leaf(&self.options.profile, &bytes);
        let data = block.unwrap_or_else(|| Bytes::from(bytes));
        self.store.append(&[Block { cid: link.cid, data }])?;
        Ok(link)
    }

    /// Returns the bytes of leaves and DAG nodes hashed since the filesystem was opened.
    #[cfg(test)]
    pub(crate) fn hashed_bytes(&self) -> u64 {
        self.hashed_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn count_hashed(&self, bytes: u64) {
        self.hashed_bytes.fetch_add(bytes, Ordering::Relaxed);
        telemetry::metrics().vfs_hashed_bytes.inc_by(bytes);
    }

    /// Builds the DAG of a changed file. Returns its commit and the new interior nodes.
    pub(crate) fn rebuild_content(
        &self,
        file: &Rebuild<'_>,
        policy_numbers: Vec<u32>,
    ) -> Result<BuiltContent> {
        let base = self.reused_content(file)?;
        // The unchanged parts are local only if the base content was.
        let is_all_local = base.as_ref().is_none_or(|base| base.is_local);
        telemetry::metrics().vfs_leaves_hashed.inc_by(file.changes.leaves.len() as u64);

        let base_link = base.as_ref().map(|base| &base.link);
        let dag = if file.size == 0 { Dag::default() } else { self.build_dag(file, base_link)? };

        let link = dag.root.unwrap_or(Link { cid: Cid::default(), size: 0, tsize: 0 });
        let new_content = NewContent { link, blocks: dag.blocks, is_all_local, profile: "" };
        let mut record = self.new_record(policy_numbers.clone(), &new_content);
        record.holes = dag.hole_bytes;

        // The unchanged leaves were not read, so the new content must not count as just verified.
        // That would postpone its next periodic verification.
        if self.keeps_base_leaves(file)
            && let Some(verified_at) = base.and_then(|base| base.verified_at)
        {
            for copy in &mut record.copies {
                copy.at = verified_at;
            }
        }

        let commit = ContentCommit {
            shared: false,
            ino: file.ino,
            version: file.record.version,
            root: dag.root.map(|root| root.cid),
            // Queue it for replication. Content that is not fully local has no replica yet, so it
            // is queued whatever its policy.
            enqueue: self.wants_copies(&policy_numbers) || !is_all_local,
            record,
            size: file.size,
            mtime: file.record.mtime,
        };
        Ok(BuiltContent { commit, nodes: dag.new_nodes })
    }

    /// Returns the base content of a file, unless it has no record or is of another profile.
    fn reused_content(&self, file: &Rebuild<'_>) -> Result<Option<ReusedContent>> {
        let Some(root) = file.record.content else { return Ok(None) };
        if !file.record.profile.is_empty() {
            return Ok(None);
        }
        let Some(record) = self.catalog.content(&root)? else { return Ok(None) };

        let is_local = record.is_complete_locally();
        let verified_at =
            record.good_copies().find(|copy| copy.backend.is_local()).map(|copy| copy.at);
        let link = Link { cid: root, size: file.original_size, tsize: record.tsize };
        Ok(Some(ReusedContent { link, is_local, verified_at }))
    }

    /// Hashes the interior nodes of a file that is not empty, and counts its holes.
    fn build_dag(&self, file: &Rebuild<'_>, base: Option<&Link>) -> Result<Dag> {
        let mut new_nodes = Vec::new();
        let rebuilt = rebuild(
            &self.options.profile,
            base,
            file.size,
            (file.changes, &self.zeros),
            &mut |id| self.fetch.load(id),
            &mut |cid, data| {
                self.count_hashed(data.len() as u64);
                new_nodes.push(Block { cid, data });
                Ok::<(), ContentError>(())
            },
        )?;
        telemetry::metrics().vfs_nodes_hashed.inc_by(rebuilt.nodes_hashed);

        let hole_bytes =
            self.hole_bytes_after_change(file.record.holes, base, file.changes, file.size)?;
        Ok(Dag { root: Some(rebuilt.root), blocks: rebuilt.blocks, hole_bytes, new_nodes })
    }

    /// Returns whether some leaf of the base content is kept, or turned into a hole, without having
    /// been hashed again.
    fn keeps_base_leaves(&self, file: &Rebuild<'_>) -> bool {
        let leaf_size = u64::from(self.options.profile.chunk_size);
        let base_leaves = file.original_size.min(file.size).div_ceil(leaf_size);
        let changed_leaves = file.changes.leaves.range(..base_leaves).count() as u64;
        changed_leaves < base_leaves
    }

    /// Replaces the policies of `commit`, and updates the copy counts and the replication state
    /// that follow from them.
    pub(crate) fn with_policy(
        &self,
        commit: ContentCommit,
        policy_numbers: Vec<u32>,
    ) -> ContentCommit {
        let policy = self.replicator.policies().of(&policy_numbers);
        let record = ContentRecord {
            min: policy.min,
            target: policy.target,
            max: policy.max,
            pin: self.replicator.judge(&policy, &commit.record.copies),
            policies: policy_numbers,
            ..commit.record
        };

        ContentCommit {
            record,
            enqueue: commit.enqueue || self.replicator.wants_copies(&policy),
            ..commit
        }
    }

    /// Returns the hole bytes of a changed file: the old total, minus the holes in changed leaves,
    /// plus the new holes. The cost is proportional to the change.
    fn hole_bytes_after_change(
        &self,
        old_holes: u64,
        old: Option<&Link>,
        changes: &Changed,
        size: u64,
    ) -> Result<u64> {
        let leaf_size = u64::from(self.options.profile.chunk_size);
        let zero_leaves = changes.leaves.values().filter(|link| self.zeros.covers(link));
        let zero_runs = changes.zeros.iter().map(|run| (run.end - run.start) * leaf_size);
        let new_holes = zero_leaves.map(|link| link.size).sum::<u64>() + zero_runs.sum::<u64>();
        let Some(old) = old else { return Ok(new_holes) };
        if old_holes == 0 {
            return Ok(new_holes);
        }

        let replaced = replaced_ranges(changes, leaf_size, old.size, size);
        let removed_holes = holes(old, &replaced, &self.zeros, &mut |id| self.fetch.load(id))?;
        Ok(old_holes.saturating_sub(removed_holes) + new_holes)
    }

    /// Returns whether these policies require copies on backends.
    fn wants_copies(&self, policy_numbers: &[u32]) -> bool {
        self.replicator.wants_copies(&self.replicator.policies().of(policy_numbers))
    }

    /// Returns the record of content that was just written.
    pub(crate) fn new_record(
        &self,
        policy_numbers: Vec<u32>,
        content: &NewContent<'_>,
    ) -> ContentRecord {
        let NewContent { link, blocks, is_all_local, profile } = *content;
        let policy = self.replicator.policies().of(&policy_numbers);
        let now: Timestamp = self.clock.now();
        let local = CopyRecord {
            backend: BackendId::local(),
            state: CopyState::Verified,
            at: now,
            method: VerifyMethod::Written,
        };

        // Data in a local cache does not count as a replica.
        let is_replica = is_all_local && !self.replicator.registry().is_local_cache();
        let copies = if is_replica { vec![local] } else { Vec::new() };
        ContentRecord {
            size: link.size,
            tsize: link.tsize,
            blocks,
            refs: 0,
            profile: profile.to_owned(),
            min: policy.min,
            target: policy.target,
            max: policy.max,
            pin: self.replicator.judge(&policy, &copies),
            copies,
            holes: 0,
            policies: policy_numbers,
            created_s: now.seconds,
            accessed_s: now.seconds,
            ignored_refs: 0,
        }
    }

    /// Builds the commit that attaches content already in the store to a new inode.
    pub(crate) fn content_commit(
        &self,
        ino: Ino,
        record: &InodeRecord,
        content: &GraftContent,
        mtime: Timestamp,
    ) -> Result<ContentCommit> {
        let policy_numbers = self.policies.policy_numbers(ino, record)?;

        // Counting the holes loads the DAG's nodes. Leaves that are not raw look like nodes by
        // their CIDs, and are not worth downloading for the count.
        let may_have_encoded_leaves =
            !content.profile.is_empty() || !self.options.profile.raw_leaves;
        let mut load = |id: &Cid| {
            if may_have_encoded_leaves && !self.store.contains(id).unwrap_or(false) {
                return Err(ContentError::Missing(*id));
            }
            self.fetch.load(id)
        };

        // If the holes cannot be counted, assume none. The figure may then be too low.
        let whole_file = 0..content.link.size;
        let holes = holes(&content.link, &[whole_file], &self.zeros, &mut load).unwrap_or_default();
        let enqueue = self.wants_copies(&policy_numbers);
        let new_content = NewContent {
            link: content.link,
            blocks: content.blocks,
            is_all_local: true,
            profile: &content.profile,
        };
        let content_record = self.new_record(policy_numbers, &new_content);
        Ok(ContentCommit {
            shared: false,
            ino,
            version: record.version,
            root: Some(content.link.cid),
            record: ContentRecord { holes, ..content_record },
            enqueue,
            size: content.link.size,
            mtime,
        })
    }
}
