//! Chooses the role of a recovered volume's local store if its data does not fit the disk.
//!
//! The local store is normally a replica, which holds every file. A cache holds only recently used
//! data, and does not count as a copy.

use std::ops::ControlFlow;
use std::path::Path;

use cairnfs_base::runtime::DiskSpace;
use cairnfs_base::types::ByteSize;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_metadata::{MetadataError, Namespace};
use cairnfs_store::RESERVE_BYTES;

use crate::config::{Config, LEAST_CACHE, LocalChange, LocalRole};

const MIB: u64 = 1 << 20;

/// Returns the bytes that a local replica of the tree takes, without deduplication between files.
pub(super) fn stored_bytes(namespace: &Namespace) -> Result<u64, MetadataError> {
    let mut bytes = 0u64;
    namespace.each_content(&mut |_, record| {
        if record.is_pin() {
            bytes = bytes.saturating_add(record.stored_bytes());
        }
        ControlFlow::Continue(())
    })?;
    Ok(bytes)
}

/// Makes `local` a cache if `needed` bytes do not fit and the user has chosen no role. Returns a
/// notice for the user if they do not fit.
pub(super) fn fit_to_disk(
    dir: &Path,
    needed: u64,
    local: &mut LocalChange,
) -> Result<Option<String>> {
    let free = DiskSpace::at(dir).map_err(failed)?.available.saturating_sub(RESERVE_BYTES);
    if needed <= free || local.role == Some(LocalRole::Cache) {
        return Ok(None);
    }

    let cause = format!(
        "the files need {}, and this disk has room for {}",
        ByteSize(needed),
        ByteSize(free)
    );
    if local.role.is_some() {
        return Ok(Some(format!(
            "{cause}; downloads stop when it is full (mount with --local-role cache to avoid that)"
        )));
    }

    // Half of the free space, rounded down to whole MiB.
    let half = free / 2 / MIB * MIB;
    let size = ByteSize(half.clamp(LEAST_CACHE, Config::default().store.cache_bytes.into()));
    *local = LocalChange { role: Some(LocalRole::Cache), cache_bytes: Some(size) };
    Ok(Some(format!(
        "{cause}, so the local store is a cache of {size} and does not count as a copy; \
         `cairn status` shows whether the policy needs another backend"
    )))
}
