//! The write path: from staged bytes to durable, content-addressed blocks.
//!
//! Written bytes are first staged. A *flush* makes them durable in that form. A commit hashes them
//! into blocks, makes those durable and gives the inode its new root CID. Small changes can also
//! reach the backends before their commit, as patches in the journal. See
//! `src/docs/design/writes.md`.

pub(super) mod awaited;
pub(super) mod backpressure;
mod batch_delay;
pub(super) mod blocked_commits;
pub(super) mod commit;
pub(super) mod commit_interval;
pub(super) mod commit_queue;
pub(super) mod commit_timer;
pub(super) mod content_builder;
pub(super) mod crash_recovery;
mod file_hasher;
pub(super) mod hash_queue;
pub(super) mod leaf_hashes;
pub(super) mod pending;
pub(super) mod retry_schedule;
pub(super) mod staged;
pub(super) mod stranded;
pub(super) mod streaming_upload;
pub(super) mod write_behind;

use std::sync::Arc;

use self::backpressure::Backpressure;
use self::commit::Committer;
use self::commit_interval::IntervalFlush;
use self::content_builder::ContentBuilder;
use self::crash_recovery::CrashRecovery;
use self::staged::Flusher;
use self::write_behind::LeafHasher;
use super::base::Base;
use super::journal::patch::Patcher;
use super::journal::repair::StagingRepair;
use super::journal::sealer::Sealer;
use super::shared::Shared;

/// The components of the write path. Each may use those that are listed before it.
pub(crate) struct WritePath {
    /// Builds a file's DAG from the hashes of its data blocks.
    pub builder: Arc<ContentBuilder>,
    /// Hashes staged data blocks.
    pub hasher: Arc<LeafHasher>,
    /// Makes staged bytes durable without hashing them.
    pub flusher: Arc<Flusher>,
    /// Commits changed files in batches.
    pub committer: Arc<Committer>,
    /// Slows writers down when the local store is a cache, and is nearly full.
    pub backpressure: Arc<Backpressure>,
    /// Puts small changes into the journal.
    pub patcher: Arc<Patcher>,
    /// Commits the files whose changes are in the journal.
    pub sealer: Arc<Sealer>,
    /// Periodically flushes and commits the files that no program syncs.
    pub interval: Arc<IntervalFlush>,
    /// Takes over the uncommitted data that a crash has left.
    pub recovery: Arc<CrashRecovery>,
    /// Repairs the uncommitted data that the local disk damages during this mount.
    pub repair: Arc<StagingRepair>,
}

impl WritePath {
    pub fn new(shared: &Shared, base: &Base) -> Self {
        let builder = ContentBuilder::new(shared, base);
        let hasher = LeafHasher::new(shared, base, &builder);
        let flusher = Flusher::new(shared, base);
        let committer = Committer::new(shared, base, &builder, &hasher, &flusher);
        let patcher = Patcher::new(shared, base, &flusher);
        let recovery = CrashRecovery::new(shared, base, &flusher, &committer);
        Self {
            backpressure: Backpressure::new(shared, base),
            sealer: Sealer::new(shared, base, &committer),
            interval: IntervalFlush::new(shared, base, &flusher, &committer, &patcher),
            repair: StagingRepair::new(shared, base, &committer, &recovery),
            builder,
            hasher,
            flusher,
            committer,
            patcher,
            recovery,
        }
    }
}
