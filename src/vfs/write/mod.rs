//! The write path: from staged bytes to durable, content-addressed blocks.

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
use super::journal::sealer::Sealer;
use super::shared::Shared;

/// The components of the write path. Each may use those that are listed before it.
pub(crate) struct WritePath {
    pub builder: Arc<ContentBuilder>,
    pub hasher: Arc<LeafHasher>,
    pub flusher: Arc<Flusher>,
    pub committer: Arc<Committer>,
    pub backpressure: Arc<Backpressure>,
    pub patcher: Arc<Patcher>,
    pub sealer: Arc<Sealer>,
    pub interval: Arc<IntervalFlush>,
    pub recovery: Arc<CrashRecovery>,
}

impl WritePath {
    pub fn new(shared: &Shared, base: &Base) -> Self {
        let builder = ContentBuilder::new(shared, base);
        let hasher = LeafHasher::new(shared, base, &builder);
        let flusher = Flusher::new(shared, base);
        let committer = Committer::new(shared, base, &builder, &hasher, &flusher);
        let patcher = Patcher::new(shared, base, &flusher);
        Self {
            backpressure: Backpressure::new(shared, base),
            sealer: Sealer::new(shared, base, &committer),
            interval: IntervalFlush::new(shared, base, &flusher, &committer, &patcher),
            recovery: CrashRecovery::new(shared, base, &flusher, &committer),
            builder,
            hasher,
            flusher,
            committer,
            patcher,
        }
    }
}
