//! Settings of the local store.

/// Sizes and limits of the store.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// A pack is sealed and a new one begun at this many bytes (default 64 MiB).
    pub pack_bytes: u64,
    /// Bound of the set that remembers which blocks were verified (entries).
    pub verified_entries: usize,
    /// Bound of the cache of dag-pb nodes and small blocks, in bytes.
    pub cache_bytes: u64,
    /// Open segment files kept (default 256).
    pub open_files: usize,
    /// The store is a cache, and takes so many bytes of the disk.
    pub budget: Option<u64>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            pack_bytes: 64 << 20,
            // 1 TiB of 1 MiB leaves; some 64 bytes each.
            verified_entries: 1 << 20,
            cache_bytes: 32 << 20,
            open_files: 256,
            budget: None,
        }
    }
}
