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
    pub kernel: Arc<KernelCaches>,
    pub budget: Arc<DirtyBudget>,
    pub locks: Arc<FileLocks>,
    pub following: Arc<FollowedTree>,
    pub access: Arc<WriteAccess>,
    pub inodes: Arc<Inodes>,
    pub read_times: Arc<ReadTimes>,
    pub policies: Arc<Policies>,
    pub fetch: Arc<DemandFetch>,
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
