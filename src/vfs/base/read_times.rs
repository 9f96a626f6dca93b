//! Groups the two independent records of when a file was read.
//!
//! The *atime* belongs to an inode, and programs see it in `stat`. The *last read* belongs to a
//! content, which identical files share, and tiering policies use it to place replicas.

use std::sync::Arc;

use cairnfs_base::types::AccessTimes;
use cairnfs_base::types::macros::component;

use super::atimes::AtimeTracker;
use super::last_reads::LastReadTracker;
use crate::shared::Shared;

component! {
    /// The trackers that are notified of reads. Each buffers its times and writes them later.
    pub struct ReadTimes(shared: &Shared) {
        pub atimes: Arc<AtimeTracker> = AtimeTracker::new(shared),
        pub last_reads: Arc<LastReadTracker> = LastReadTracker::new(shared),
    }
}

impl ReadTimes {
    /// Changes the atime mode, as on a remount. Last reads do not depend on that mode.
    pub fn set_access_times(&self, mode: AccessTimes) {
        self.atimes.set_mode(mode);
    }
}
