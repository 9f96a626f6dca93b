//! The first step of a commit: turns the staged data of one file into blocks and a content record.
//!
//! A leaf takes one of two routes into the local store. If it is a plain range of the staging file,
//! it stays there, and that file becomes a segment of the store. Every other block is appended to
//! the store's shared pack. Nothing here is durable yet; the committer flushes the blocks of a
//! whole batch at once.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::content::{Changed, Link, Zeros};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Block, Checksum, Cid, Ino, RangeChecksums};
use cairnfs_metadata::{Catalog, ContentCommit, InodeRecord};
use cairnfs_replication::{Replicator, UncommittedContent};
use cairnfs_store::{LocalStore, PackTicket, SealedLeaf, StagedLeaves, Staging};

use super::commit_queue::CommitQueue;
use super::content_builder::{BuiltContent, ContentBuilder, NewContent, Rebuild};
use super::leaf_hashes::{LeafHash, LeafHashes};
use super::streaming_upload::{RUN_LEAVES, StagedLeaf};
use super::write_behind::{HashedLeaf, LeafHasher};
use crate::base::Base;
use crate::base::policies::Policies;
use crate::error::Result;
use crate::node::Node;
use crate::node_state::NodeState;
use crate::options::VfsOptions;
use crate::read::content::ContentReader;
use crate::shared::Shared;

/// The new blocks of a smaller change share a pack with those of other files.
const MAX_BATCHED_BYTES: u64 = 128 << 10;

/// The result of hashing one file.
pub(super) struct HashedFile {
    pub commit: ContentCommit,
    pub blocks: NewBlocks,
}

/// The blocks that must be durable before a file's inode gets its new root.
#[derive(Default)]
pub(super) struct NewBlocks {
    /// Blocks that still have to be appended to the pack.
    pub to_append: Vec<Block>,
    /// The pack position that covers the blocks already appended.
    pub appended: PackTicket,
    /// Leaves that stay in the staging file.
    pub sealed: Vec<SealedLeaf>,
    /// The checksums of the large leaves in `sealed`, by CID.
    pub checksums: Vec<(Cid, RangeChecksums)>,
}

component! {
    /// Hashes files for the committer, which holds their locks.
    pub(super) struct FileHasher(
        shared: &Shared,
        base: &Base,
        builder: &Arc<ContentBuilder>,
        leaf_hasher: &Arc<LeafHasher>,
    ) {
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        zeros: Arc<Zeros> = Arc::clone(&shared.zeros),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        builder: Arc<ContentBuilder> = Arc::clone(builder),
        leaf_hasher: Arc<LeafHasher> = Arc::clone(leaf_hasher),
    }
}

impl FileHasher {
    /// Hashes the changed leaves of a file, and starts their upload if a sync waits for that. On
    /// failure, such as a missing block, the hashes computed so far are kept for the retry.
    pub fn hash(&self, node: &Node, state: &mut NodeState) -> Result<HashedFile> {
        debug_assert!(state.is_dirty(), "a clean file is being hashed");

        let mut hashes = std::mem::take(state.hashes_mut());
        let hashed = self.hash_with(node.ino, state, &mut hashes);
        match &hashed {
            Err(_) => *state.hashes_mut() = hashes,
            Ok(file) if node.pending.get().is_some_and(|changes| changes.is_awaited) => {
                if let Some(policy) = self.leaf_hasher.policy_awaiting_replicas(state)
                    && let Some(content) = self.uncommitted_content(state, hashes, file)
                {
                    self.replicator.send_ahead(&policy, &content);
                }
            }
            Ok(_) => {}
        }
        hashed
    }

    /// Returns the new blocks of a file, if they are worth an upload of their own, and few enough.
    fn uncommitted_content(
        &self,
        state: &NodeState,
        hashes: LeafHashes,
        file: &HashedFile,
    ) -> Option<UncommittedContent> {
        let HashedFile { commit, blocks } = file;
        let staging = state.staging()?;
        // Otherwise `blocks` does not list them all.
        if blocks.appended != PackTicket::default() || commit.record.holes > 0 {
            return None;
        }

        let staged_leaf = |leaf: &SealedLeaf| {
            let index = leaf.offset / self.leaf_size();
            let hash = hashes.get(index)?;
            let checksum = hash.checksums.as_ref()?.whole();
            let reader = staging.leaf_reader(index)?;
            Some(StagedLeaf { index, link: hash.link, reader, checksum, retained: None })
        };
        let leaves = blocks.sealed.iter().take(RUN_LEAVES).map(staged_leaf);
        let leaves = leaves.collect::<Option<_>>()?;
        let blocks = hashes.upload.finish(leaves)?.with_trailer(blocks.to_append.clone());

        let base = state.record().content.filter(|_| staging.base_size() > 0);
        let content = UncommittedContent { root: commit.root?, base, blocks };
        (content.blocks.bytes_with_trailer() > MAX_BATCHED_BYTES).then_some(content)
    }

    /// Does the work of [`Self::hash`], using and extending the `hashes` taken from the file's
    /// state.
    fn hash_with(
        &self,
        ino: Ino,
        state: &mut NodeState,
        hashes: &mut LeafHashes,
    ) -> Result<HashedFile> {
        let record = state.record().clone();
        let policy_numbers = self.policies.policy_numbers(ino, &record)?;
        let is_journaled = state.chain().is_some();
        let Some(staging) = state.staging_mut() else {
            let commit = self.commit_without_data(ino, &record, policy_numbers)?;
            return Ok(HashedFile { commit, blocks: NewBlocks::default() });
        };

        let StagedLeaves { data: dirty, zeros } = self.complete_leaves(staging, &record)?;
        let cached_hashes = hashes.for_staging(staging.id());
        // A leaf may have been damaged since it was hashed. The journal can repair it only while
        // it is staged.
        if is_journaled || staging.damage().is_some() {
            let mut buffer = Vec::new();
            for index in dirty.iter().filter(|index| cached_hashes.contains_key(index)) {
                staging.read_leaf(*index, &mut buffer)?;
            }
        }

        let mut changes = Changed { leaves: BTreeMap::new(), zeros };
        let mut blocks = self.hash_dirty_leaves(staging, &dirty, cached_hashes, &mut changes)?;
        self.punch_zero_leaves(staging, &changes)?;

        let rebuild = Rebuild {
            ino,
            record: &record,
            original_size: staging.original_size(),
            size: staging.len(),
            changes: &changes,
        };
        let BuiltContent { commit, nodes } =
            self.builder.rebuild_content(&rebuild, policy_numbers)?;
        blocks.to_append.extend(nodes);
        Ok(HashedFile { commit, blocks })
    }

    /// Returns the commit of a file of which only the times have changed.
    fn commit_without_data(
        &self,
        ino: Ino,
        record: &InodeRecord,
        policy_numbers: Vec<u32>,
    ) -> Result<ContentCommit> {
        let content = match &record.content {
            Some(root) => self.catalog.content(root)?,
            None => None,
        };
        // A commit always carries a content record, so make one up if the catalog has none.
        let link = Link { cid: record.content.unwrap_or_default(), size: record.size, tsize: 0 };
        let new_content =
            NewContent { link, blocks: 1, is_all_local: true, profile: &record.profile };
        let fallback = self.builder.new_record(policy_numbers, &new_content);

        Ok(ContentCommit {
            shared: false,
            ino,
            version: record.version,
            root: record.content,
            record: content.unwrap_or(fallback),
            enqueue: false,
            size: record.size,
            mtime: record.mtime,
        })
    }

    /// Returns the leaves to commit, after filling their unwritten parts from the base content.
    fn complete_leaves(&self, staging: &mut Staging, record: &InodeRecord) -> Result<StagedLeaves> {
        let base = self.reader.base_of(record, staging.original_size());
        // Content of another profile is chunked differently, so none of its leaves can stay.
        let has_other_profile = !record.profile.is_empty();

        // After a failed sync, the data read back may differ from the data written.
        staging.check_poison()?;
        let leaves = staging.leaves_to_commit(has_other_profile)?;

        // Data of more than one leaf moves from memory to a staging file.
        if staging.len() > self.leaf_size() && staging.is_in_memory() && !leaves.data.is_empty() {
            staging.spill()?;
        }
        for index in &leaves.data {
            staging.complete_leaf(*index, &base)?;
        }
        Ok(leaves)
    }

    /// Hashes those of the `dirty` leaves that are not among the `cached_hashes`, and adds all of
    /// them to `changes`. Returns their blocks, each of them once.
    fn hash_dirty_leaves(
        &self,
        staging: &Staging,
        dirty: &[u64],
        cached_hashes: &mut BTreeMap<u64, LeafHash>,
        changes: &mut Changed,
    ) -> Result<NewBlocks> {
        let mut blocks = NewBlocks::default();
        // All runs of zeros refer to one all-zero leaf, which must be stored too.
        let leaf_level = 0;
        if !changes.zeros.is_empty()
            && let Some(link) = self.zeros.full(leaf_level)
        {
            blocks.to_append.push(Block { cid: link.cid, data: self.zeros.leaf_block() });
        }

        // Leaves that do not stay in the staging file are appended to the pack in chunks, which
        // bounds memory use for a file of any size.
        let stays_in_file = !staging.is_in_memory() && self.options.profile.raw_leaves;
        let leaves_per_append = if stays_in_file {
            dirty.len()
        } else {
            (CommitQueue::batch_bytes(self.options.commit_bytes) / self.leaf_size()) as usize
        };

        let mut distinct_cids = HashSet::new();
        for indexes in dirty.chunks(leaves_per_append.max(1)) {
            if !blocks.to_append.is_empty() {
                let ticket = self.store.append(&std::mem::take(&mut blocks.to_append))?;
                blocks.appended = ticket.max(blocks.appended);
            }

            let leaves = self.leaf_hasher.hash_leaves(staging, indexes, cached_hashes)?;
            for HashedLeaf { index, hash, block } in leaves {
                let cid = hash.link.cid;
                changes.leaves.insert(index, hash.link);
                if !distinct_cids.insert(cid) {
                    continue;
                }

                match block {
                    Some(data) => blocks.to_append.push(Block { cid, data }),
                    None if stays_in_file => {
                        blocks.keep_in_file(&hash, index * self.leaf_size());
                        cached_hashes.insert(index, hash);
                    }
                    None => {
                        let mut data = Vec::new();
                        staging.read_leaf(index, &mut data)?;
                        blocks.to_append.push(Block { cid, data: Bytes::from(data) });
                    }
                }
            }
        }

        Ok(blocks)
    }

    /// Frees the space of zero leaves, preallocated or written, before the staging file becomes a
    /// segment.
    fn punch_zero_leaves(&self, staging: &Staging, changes: &Changed) -> Result<()> {
        let leaf_size = self.leaf_size();
        let data_leaves = changes.leaves.iter().filter(|(_, link)| !self.zeros.covers(link));
        let data_ranges =
            data_leaves.map(|(index, link)| index * leaf_size..index * leaf_size + link.size);
        Ok(staging.give_back(data_ranges)?)
    }

    fn leaf_size(&self) -> u64 {
        u64::from(self.options.profile.chunk_size)
    }
}

impl NewBlocks {
    /// Adds a leaf that stays in the staging file at `offset`.
    fn keep_in_file(&mut self, hash: &LeafHash, offset: u64) {
        let Link { cid, size, .. } = hash.link;
        if Checksum::is_kept_for(size as usize)
            && let Some(checksums) = &hash.checksums
        {
            self.checksums.push((cid, checksums.clone()));
        }
        self.sealed.push(SealedLeaf { cid, offset, len: size as u32 });
    }
}
