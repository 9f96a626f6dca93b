//! The components that both the read path and the write path use.

pub(super) mod access;
pub(super) mod atimes;
pub(super) mod budget;
pub(super) mod file_exclusions;
pub(super) mod following;
pub(super) mod ignoring;
pub(super) mod inodes;
pub(super) mod last_reads;
pub(super) mod locks;
pub(super) mod policies;
mod policy_batches;
pub(super) mod policy_walker;
pub(super) mod read_times;
pub(super) mod rule_transfers;

use std::sync::Arc;

use self::access::WriteAccess;
use self::budget::DirtyBudget;
use self::file_exclusions::FileExclusions;
use self::following::FollowedTree;
use self::ignoring::Ignoring;
use self::inodes::Inodes;
use self::locks::FileLocks;
use self::policies::Policies;
use self::read_times::ReadTimes;
use self::rule_transfers::RuleTransfers;
use super::cache::kernel::KernelCaches;
use super::read::content::ContentReader;
use super::read::demand_fetch::DemandFetch;
use super::shared::Shared;

/// The shared components. Each may use those that are listed before it.
pub struct Base {
    /// Invalidates the kernel's caches.
    pub kernel: Arc<KernelCaches>,
    /// Accounts for the memory and disk space of uncommitted data.
    pub budget: Arc<DirtyBudget>,
    /// Locks the state of files.
    pub locks: Arc<FileLocks>,
    /// The state of a mount that shows the changes of another machine.
    pub following: Arc<FollowedTree>,
    /// Decides whether changes are accepted.
    pub access: Arc<WriteAccess>,
    /// Reads inodes through the caches.
    pub inodes: Arc<Inodes>,
    /// Records when files were read.
    pub read_times: Arc<ReadTimes>,
    /// Resolves the replication policy of each file.
    pub policies: Arc<Policies>,
    /// Applies the ignore rules.
    pub ignoring: Arc<Ignoring>,
    /// Carries rules across saves, and policies into a trash.
    pub rule_transfers: Arc<RuleTransfers>,
    /// Finds the single files that a rule keeps off a backend.
    pub file_exclusions: Arc<FileExclusions>,
    /// Downloads the blocks that a request lacks.
    pub fetch: Arc<DemandFetch>,
    /// Reads the content of files.
    pub reader: Arc<ContentReader>,
}

impl Base {
    pub fn new(shared: &Shared) -> Self {
        let kernel = KernelCaches::new();
        let locks = FileLocks::new(shared);
        let following = FollowedTree::new(shared, &kernel, &locks);
        let access = WriteAccess::new(shared, &following);
        let inodes = Inodes::new(shared, &kernel, &following);
        let fetch = DemandFetch::new(shared);
        let policies = Policies::new(shared, &locks, &access, &inodes);
        Self {
            budget: DirtyBudget::new(shared),
            read_times: ReadTimes::new(shared),
            ignoring: Ignoring::new(shared, &access, &inodes, &policies),
            rule_transfers: RuleTransfers::new(shared, &inodes, &policies),
            file_exclusions: FileExclusions::new(shared, &policies),
            reader: ContentReader::new(shared, &locks, &following, &inodes, &fetch),
            kernel,
            locks,
            following,
            access,
            inodes,
            policies,
            fetch,
        }
    }
}
