//! `[restore_points]`, which controls the automatic restore points of a volume, and `[backup]`,
//! which limits where HTTP clients may keep backups.
//!
//! A restore point is taken before each burst of changes, and periodically while files change.

use std::path::Path;
use std::time::Duration;

use cairnfs_base::types::printable;
use serde::{Deserialize, Serialize};

use crate::config::error::InvalidSetting;

pub(in crate::config) const RESTORE_POINTS: &str = "restore_points";
pub(in crate::config) const BACKUP: &str = "backup";

/// The text that a new volume's `cairn.toml` gets in addition to the template. The setting defaults
/// to off, so that an existing volume keeps its format and its use of space.
pub(in crate::config) const NEW_VOLUME: &str = "\
[restore_points]
# The state of the volume is kept before each burst of changes, and at this interval while files
# change. See `cairn versions`. 0 turns restore points off.
interval_s = 300
";

/// The `[restore_points]` section.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RestorePointsConfig {
    interval_s: u64,
    quiet_s: u64,
}

impl Default for RestorePointsConfig {
    fn default() -> Self {
        Self { interval_s: 0, quiet_s: 2 }
    }
}

impl RestorePointsConfig {
    /// Returns whether `setting`, in the form `section.key = value`, is one that every new volume
    /// gets, as opposed to one that a user chose.
    pub fn is_initial(setting: &str) -> bool {
        setting.split_once('.').is_some_and(|(section, line)| {
            section == RESTORE_POINTS && NEW_VOLUME.lines().any(|initial| initial == line)
        })
    }

    /// Returns the time between automatic restore points, or `None` if they are off.
    pub fn interval(self) -> Option<Duration> {
        (self.interval_s > 0).then(|| Duration::from_secs(self.interval_s))
    }

    /// Returns the pause that separates two bursts of changes, or `None` if points are only
    /// periodic.
    pub(crate) fn quiet(self) -> Option<Duration> {
        (self.quiet_s > 0).then(|| Duration::from_secs(self.quiet_s))
    }
}

/// The `[backup]` section.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BackupConfig {
    /// The directories in which HTTP clients may name backup targets.
    pub folders: Vec<String>,
}

impl BackupConfig {
    pub(in crate::config) fn check(&self) -> Result<(), InvalidSetting> {
        let Some(folder) = self.folders.iter().find(|folder| !Path::new(folder).is_absolute())
        else {
            return Ok(());
        };
        let key = format!("{BACKUP}.folders");
        let reason = format!("{key}: `{}` is not an absolute path", printable(folder));
        Err(InvalidSetting::new(&key, reason))
    }
}
