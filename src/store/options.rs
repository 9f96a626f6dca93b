//! Settings of the local store.

/// Sizes and limits of the store.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// Size in bytes at which a pack, the file to which small blocks are appended, is closed and a
    /// new one started (default 64 MiB).
    pub pack_bytes: u64,
    /// Maximum number of blocks remembered as verified.
    pub verified_entries: usize,
    /// Capacity of the cache of dag-pb nodes and small blocks, in bytes.
    pub cache_bytes: u64,
    /// Maximum number of segment files kept open (default 256).
    pub open_files: usize,
    /// If set, the store is a cache limited to this many bytes of disk space.
    pub budget: Option<u64>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            pack_bytes: 64 << 20,
            // Covers 1 TiB of 1 MiB leaves, at about 64 bytes per entry.
            verified_entries: 1 << 20,
            cache_bytes: 32 << 20,
            open_files: 256,
            budget: None,
        }
    }
}
