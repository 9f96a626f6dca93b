//! The URL settings of a directory on a removable disk, and the check that the disk is plugged in.
//!
//! Several disks can be mounted at one path in rotation. Every backend has a marker file with a
//! random ID. A URL is *pinned* to one disk by `disk=`, which holds the first digits of that ID, so
//! that the URL opens no other disk.

use std::path::Path;
use std::time::Duration;

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::duration::parse_duration;
use uuid::Uuid;

use super::root::marker_at;
use crate::error::{BackendError, Condition};
use crate::registry::setting::Setting;
use crate::settings::flag;
use crate::url_options::UrlOptions;

pub(crate) const REMOVABLE: Setting = Setting::new("removable", "Removable disk", "1")
    .with_help("Set to 1 for a disk that is not always plugged in.");
pub(crate) const MAX_AWAY: Setting = Setting::new("max_away", "Longest absence", "14d")
    .with_help("How long a removable disk may be unplugged before an alarm is raised.")
    .expert();
pub(crate) const DISK: Setting = Setting::new("disk", "Disk ID", "5f0c2a9e")
    .with_help("Leave empty. Cairn sets it to tell the disks at one path apart.")
    .expert();

const DEFAULT_MAX_AWAY: Duration = Duration::from_hours(14 * 24);
/// The number of hexadecimal digits of the marker's ID that `disk=` holds.
const DISK_DIGITS: usize = 8;

/// The settings of a backend with `removable=1`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Removable {
    /// How long the disk may stay unplugged before an alarm is raised.
    pub max_away: Duration,
    /// Whether the disk receives a copy of every file. That is the default, unless the URL has
    /// `complete=0`.
    pub is_complete: bool,
}

impl Removable {
    /// Reads the settings from a URL that was validated when it was added. Returns `None` if the
    /// backend is not removable.
    pub fn of(url: &str) -> Option<Self> {
        let options = UrlOptions::of(url);
        if !options.removable {
            return None;
        }

        Some(Self {
            max_away: options.max_away.unwrap_or(DEFAULT_MAX_AWAY),
            is_complete: options.complete.unwrap_or(true),
        })
    }
}

/// Returns the value of `disk=` if `url` names a directory. A custom backend kind may use that key
/// for something else.
pub fn pinned_disk(url: &str) -> Option<String> {
    let is_directory = ["file:", "car:", "parquet:"].iter().any(|scheme| url.starts_with(scheme));
    if is_directory { UrlOptions::of(url).disk } else { None }
}

/// Returns the value of `disk=` for the backend with this marker.
pub fn disk_id(marker: Uuid) -> String {
    marker.simple().to_string().chars().take(DISK_DIGITS).collect()
}

/// Validates a URL parameter. Returns `None` if `key` is not one of this module's.
pub(super) fn check_setting(key: &str, value: &str) -> Option<Result<()>> {
    if key == REMOVABLE.key {
        Some(flag(key, value).map(drop))
    } else if key == MAX_AWAY.key {
        Some(parse_duration(value).map(drop).map_err(|error| usage(format!("{key}: {error}"))))
    } else if key == DISK.key {
        let is_valid = value.len() == DISK_DIGITS
            && value.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        if !is_valid {
            return Some(Err(usage("disk= is set by Cairn; to name the backend, use id=")));
        }
        Some(Ok(()))
    } else {
        None
    }
}

/// Fails with [`Condition::Unplugged`] if `url` names a removable or pinned disk that is not at
/// `path`. With `create`, a URL without `disk=` accepts a blank disk.
pub(crate) fn require_plugged_in(url: &str, path: &Path, create: bool) -> Result<(), BackendError> {
    let expected_disk = pinned_disk(url);
    let needs_check = expected_disk.is_some() || (!create && Removable::of(url).is_some());
    if !needs_check {
        return Ok(());
    }

    let location = path.display();
    match marker_at(path)? {
        None => {
            Err(Condition::Unplugged.error(format!("its disk is not plugged in at {location}")))
        }
        Some(marker) if expected_disk.is_some_and(|disk| disk != disk_id(marker)) => {
            Err(Condition::Unplugged.error(format!("another disk is plugged in at {location}")))
        }
        Some(_) => Ok(()),
    }
}
