//! The daily snapshots that `cairn adopt` sets up by default.
//!
//! A script may add a schedule of the same name afterwards, and knows nothing of this one. That
//! replaces it, unless the user has changed it. An empty file in the volume directory tells it from
//! an equal schedule that the user has added.

use std::path::Path;

use cairnfs_archive::backup::schedule::{ScheduleSpec, ScheduleTask};
use cairnfs_base::runtime::{if_exists, replace_file};
use cairnfs_base::types::error::{Result, failed};

pub const NAME: &str = "daily";
pub const RETENTION_DAYS: u32 = 30;

const MARKER_FILE: &str = "default-schedule";
const FILE_MODE: u32 = 0o600;

pub fn spec() -> ScheduleSpec {
    ScheduleSpec {
        name: NAME.to_owned(),
        task: ScheduleTask::Snapshot,
        every: "1d".to_owned(),
        keep_daily: Some(RETENTION_DAYS),
        ..ScheduleSpec::default()
    }
}

/// Records that Cairn has added the schedule to the volume in `dir`.
pub fn mark(dir: &Path) -> Result<()> {
    replace_file(&dir.join(MARKER_FILE), b"", FILE_MODE).map_err(failed)
}

/// Records that the user has set or removed the schedule `name`.
pub(super) fn note_change(dir: &Path, name: &str) -> Result<()> {
    if name == NAME {
        if_exists(std::fs::remove_file(dir.join(MARKER_FILE)))?;
    }
    Ok(())
}

/// Returns whether `schedule` is the one that Cairn has added, and is unchanged.
pub fn is_default(dir: &Path, schedule: &ScheduleSpec) -> bool {
    *schedule == spec() && dir.join(MARKER_FILE).exists()
}
