//! Chooses which deltas of a checkpoint to merge.
//!
//! Each checkpoint adds a delta, and the base is rarely rewritten. To keep the list of files short,
//! the rows of the most recent deltas are sometimes copied into the new one, which replaces them.
//! See `src/docs/design/metadata.md`.

use std::path::Path;

use cairnfs_metadata::checkpoint::{FileEntry, Manifest, MergedDeltas};

use super::transfer::has_content;
use crate::error::ReplicationError;

/// Nothing is merged until at least this many deltas can be, since a merge uploads their rows
/// again.
const MIN_DELTAS: usize = 7;
/// The limit on the rows of the merged deltas, whose keys are held in memory.
const MAX_ROWS: u64 = 65_536;

/// The deltas of the previous manifest, divided by what the next checkpoint does with them.
#[derive(Default)]
pub(super) struct EarlierDeltas {
    /// The deltas that the next manifest lists unchanged.
    pub kept: Vec<FileEntry>,
    /// The deltas whose rows go into the next delta.
    pub merged: MergedDeltas,
}

impl EarlierDeltas {
    /// Reads the deltas that are due to be merged.
    ///
    /// # Errors
    /// Fails if one of them does not match its CID. Merging it would give its damaged rows a new,
    /// valid CID, and the damage could no longer be detected.
    pub fn load(manifest: &Manifest, dir: &Path) -> Result<Self, ReplicationError> {
        let count = count_to_merge(&manifest.deltas);
        let (kept, replaced) = manifest.deltas.split_at(manifest.deltas.len() - count);
        let mut merged = MergedDeltas::default();
        for file in replaced {
            let path = dir.join(Manifest::local_name(file));
            if !file.cid.parse().is_ok_and(|root| has_content(&path, &root)) {
                let text = format!("{} does not match its CID", path.display());
                return Err(std::io::Error::other(text).into());
            }
            merged.add(&path)?;
        }

        Ok(Self { kept: kept.to_vec(), merged })
    }
}

/// Returns how many of the most recent deltas to merge.
///
/// Going back from the newest, a delta is included only if the ones after it are together about as
/// large. A row is therefore uploaded again about once each time that its delta doubles in size.
fn count_to_merge(deltas: &[FileEntry]) -> usize {
    let mut newer_bytes = 0;
    let mut rows = 0;
    let mut count = 0;
    for delta in deltas.iter().rev() {
        let is_small = newer_bytes == 0 || delta.bytes <= max_mergeable_bytes(newer_bytes);
        newer_bytes += delta.bytes;
        rows += delta.rows;
        if !is_small || rows > MAX_ROWS {
            break;
        }
        count += 1;
    }

    if count >= MIN_DELTAS { count } else { 0 }
}

/// Returns the size up to which a delta is merged with newer ones: 1.5 times their total size.
fn max_mergeable_bytes(newer_bytes: u64) -> u64 {
    newer_bytes + newer_bytes / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_of_small_changes_needs_few_files_and_bytes() {
        const FILE_OVERHEAD_BYTES: u64 = 16_000;
        const ROW_BYTES: u64 = 100;
        const ROWS_PER_CHECKPOINT: u64 = 15;
        const CHECKPOINTS_PER_DAY: u64 = 2880;

        let mut deltas: Vec<FileEntry> = Vec::new();
        let mut uploaded = 0;
        for sequence in 0..CHECKPOINTS_PER_DAY {
            let replaced = deltas.split_off(deltas.len() - count_to_merge(&deltas));
            let rows = ROWS_PER_CHECKPOINT + replaced.iter().map(|delta| delta.rows).sum::<u64>();
            let bytes = FILE_OVERHEAD_BYTES + rows * ROW_BYTES;
            deltas.push(FileEntry {
                table: "delta".into(),
                cid: String::new(),
                bytes,
                rows,
                sequence,
            });
            uploaded += bytes;
            assert!(deltas.len() <= 16, "{} files at {sequence}", deltas.len());
        }
        assert!(
            uploaded
                < 2 * CHECKPOINTS_PER_DAY * (FILE_OVERHEAD_BYTES + ROWS_PER_CHECKPOINT * ROW_BYTES),
            "{uploaded}"
        );
    }
}
