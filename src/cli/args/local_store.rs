//! `--local-role` and `--cache-size` of `cairn init`, `mount` and `recover`.

use cairnfs_base::types::ByteSize;
use cairnfs_volume::config::{LocalChange, LocalRole};
use clap::Args;

/// Role and size of the local store.
#[derive(Debug, Default, Args)]
pub(crate) struct Local {
    /// Role of the local store: replica (holds the first copy of every file) or cache (temporarily
    /// holds data that is on backends, and does not count as a copy).
    #[arg(long, value_name = "ROLE")]
    pub local_role: Option<LocalRole>,
    /// Disk space for the cache, such as 20GiB. Data without a verified copy on a backend is kept
    /// even above this limit.
    #[arg(long, value_name = "SIZE")]
    pub cache_size: Option<ByteSize>,
}

impl Local {
    pub fn change(&self) -> LocalChange {
        LocalChange { role: self.local_role, cache_bytes: self.cache_size }
    }
}
