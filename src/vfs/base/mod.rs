//! The components that both the read path and the write path use.

pub(super) mod access;
pub(super) mod atimes;
pub(super) mod budget;
pub(super) mod following;
pub(super) mod inodes;
pub(super) mod last_reads;
pub(super) mod locks;
pub(super) mod policies;
pub(super) mod policy_walker;
pub(super) mod read_times;

use std::sync::Arc;

use self::access::WriteAccess;
use self::budget::DirtyBudget;
use self::following::FollowedTree;
use self::inodes::Inodes;
use self::locks::FileLocks;
use self::policies::Policies;
use self::read_times::ReadTimes;
use super::cache::kernel::KernelCaches;
use super::read::content::ContentReader;
use super::read::demand_fetch::DemandFetch;
use super::shared::Shared;

/// The shared components. Each may use those that are listed before it.
pub(crate) struct Base {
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
        Self {
            budget: DirtyBudget::new(shared),
            read_times: ReadTimes::new(shared),
            policies: Policies::new(shared, &locks, &access, &inodes),
            reader: ContentReader::new(shared, &locks, &following, &inodes, &fetch),
            kernel,
            locks,
            following,
            access,
            inodes,
            fetch,
        }
    }
}
