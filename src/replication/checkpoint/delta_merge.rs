//! Merges checkpoint deltas by size, so that a checkpoint stays a short list of files although its
//! base is rarely rewritten. See `src/docs/design/metadata.md`.

use std::path::Path;

use super::transfer::has_content;
use crate::metadata::checkpoint::{FileEntry, Manifest, MergedDeltas};
use crate::replication::error::ReplicationError;

/// The number of earlier deltas from which they are merged into the next one.
const MIN_DELTAS: usize = 7;
/// The limit on the rows of the merged deltas, whose keys are held in memory.
const MAX_ROWS: u64 = 65_536;

/// The deltas of a manifest, as the next checkpoint takes them over.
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
    /// Fails if one is damaged. The new delta's CID would otherwise vouch for its rows.
    pub fn of(manifest: &Manifest, dir: &Path) -> Result<Self, ReplicationError> {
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

/// Returns how many of the last deltas to merge. A delta is included only if those after it are
/// together about as large, so a row is uploaded again about once per doubling.
fn count_to_merge(deltas: &[FileEntry]) -> usize {
    let mut bytes = 0;
    let mut rows = 0;
    let mut count = 0;
    for delta in deltas.iter().rev() {
        let is_small = bytes == 0 || delta.bytes <= bytes + bytes / 2;
        bytes += delta.bytes;
        rows += delta.rows;
        if !is_small || rows > MAX_ROWS {
            break;
        }
        count += 1;
    }

    if count >= MIN_DELTAS { count } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_of_small_changes_needs_few_files_and_bytes() {
        const OVERHEAD: u64 = 16_000;
        const ROW: u64 = 100;

        let mut deltas: Vec<FileEntry> = Vec::new();
        let mut uploaded = 0;
        for sequence in 0..2880 {
            let replaced = deltas.split_off(deltas.len() - count_to_merge(&deltas));
            let rows = 15 + replaced.iter().map(|delta| delta.rows).sum::<u64>();
            let bytes = OVERHEAD + rows * ROW;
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
        assert!(uploaded < 2 * 2880 * (OVERHEAD + 15 * ROW), "{uploaded}");
    }
}
