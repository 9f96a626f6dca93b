//! `cairn pin map`: counts files by directory, replication state and age of verification.
//!
//! The result is a table with a row for each entry of the requested directory. A file is counted in
//! the column for the state of its pin.

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{FileKind, Timestamp, printable};
use cairnfs_metadata::{ContentRecord, PinState};
use cairnfs_replication::machine::since;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::resolve;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::pins::{MapPins, PinMap, PinMapRow};

use super::format::{display_path, rfc3339};
use super::select::content_of;
use crate::files::tree_walk::TreeWalk;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<MapPins>()];

/// The categories of files. The age is that of the oldest verification needed to meet the policy's
/// minimum replica count.
const COLUMNS: [&str; 6] = ["below_min", "below_target", "day", "week", "month", "older"];
// Indexes into `COLUMNS`.
const BELOW_MIN_COLUMN: usize = 0;
const BELOW_TARGET_COLUMN: usize = 1;
const FIRST_AGE_COLUMN: usize = 2;
/// Upper age limits of the `day`, `week` and `month` columns, in seconds.
const AGE_LIMITS_S: [u64; 3] = [86_400, 7 * 86_400, 30 * 86_400];
/// Maximum number of named rows. Further entries share one row.
const MAX_ROWS: usize = 200;
/// Number of entries between progress reports.
const PROGRESS_EVERY: u64 = 4096;

impl Operation for MapPins {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<PinMap> {
        count_files(volume, &self.path, progress)
    }
}

/// Returns the index of the column in which a file with this content is counted.
fn column_of(volume: &Volume, record: &ContentRecord, now: Timestamp) -> usize {
    match record.pin {
        PinState::BelowMin => return BELOW_MIN_COLUMN,
        PinState::BelowTarget => return BELOW_TARGET_COLUMN,
        PinState::AtTarget | PinState::OverMax => {}
    }

    // Of the `min_copies` most recently verified copies, the oldest one decides.
    let min_copies = usize::from(volume.replicator.machine().policy_of(record).min.max(1));
    let mut verified_at: Vec<Timestamp> = record.good_copies().map(|copy| copy.at).collect();
    verified_at.sort_unstable_by(|a, b| b.cmp(a));
    let oldest =
        verified_at.get(min_copies - 1).or(verified_at.last()).copied().unwrap_or_default();
    let age_s = since(oldest, now).as_secs();
    let exceeded_limits = AGE_LIMITS_S.iter().filter(|limit_s| age_s > **limit_s).count();
    FIRST_AGE_COLUMN + exceeded_limits
}

/// Counts the files below a directory, with one row per direct child.
fn count_files(
    volume: &Volume,
    path: &[u8],
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<PinMap> {
    let (ino, _) = resolve(volume, path)?;
    let now = volume.clock.now();
    let mut walk = TreeWalk::below(ino, Vec::new());
    let mut rows = Vec::<PinMapRow>::new();
    let mut previous_child = None;
    let mut entry_count = 0u64;
    while let Some((entry_path, dentry)) = walk.next(&volume.namespace)? {
        entry_count += 1;
        if entry_count.is_multiple_of(PROGRESS_EVERY) {
            progress(ProgressReport { what: "entries".into(), done: entry_count, total: None });
        }

        let child = entry_path.split(|byte| *byte == b'/').next().unwrap_or_default();
        // The walk is depth-first, so each child's subtree is contiguous.
        if previous_child.as_deref() != Some(child) {
            previous_child = Some(child.to_vec());
            if rows.len() <= MAX_ROWS {
                let is_named = rows.len() < MAX_ROWS;
                let name = printable(&String::from_utf8_lossy(child));
                let name = if is_named { name } else { "all others".to_owned() };
                let directory = is_named && dentry.kind == FileKind::Directory;
                rows.push(PinMapRow { name, directory, files: 0, counts: vec![0; COLUMNS.len()] });
            }
        }

        let Some(row) = rows.last_mut() else { continue };
        if dentry.kind != FileKind::File {
            continue;
        }
        row.files += 1;

        // An empty file has no replicas to classify.
        if let Some((_, record)) = content_of(volume, dentry.ino)? {
            row.counts[column_of(volume, &record, now)] += 1;
        }
    }

    let files: u64 = rows.iter().map(|row| row.files).sum();
    let columns = COLUMNS.map(str::to_owned).into();
    Ok(PinMap { path: display_path(path), time: rfc3339(now), files, columns, rows })
}
