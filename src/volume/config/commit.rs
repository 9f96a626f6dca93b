//! `[commit]`: how soon changes become durable when no program syncs them.
//!
//! The section is not a field of [`super::Config`], because a new field would break programs that
//! construct one.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::error::InvalidSetting;

pub(super) const SECTION: &str = "commit";
const MAX_SECONDS: u64 = 24 * 60 * 60;

/// The `[commit]` section.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CommitConfig {
    interval_s: u64,
    replicate_open_s: u64,
}

impl Default for CommitConfig {
    fn default() -> Self {
        Self { interval_s: 5, replicate_open_s: 60 }
    }
}

impl CommitConfig {
    /// Returns the longest time before a change is durable on the local disk without `fsync`.
    pub fn interval(self) -> Duration {
        Duration::from_secs(self.interval_s)
    }

    /// Returns the interval at which a file that stays open is replicated.
    pub(crate) fn replicate_open(self) -> Duration {
        Duration::from_secs(self.replicate_open_s)
    }

    pub(super) fn check(self) -> Result<(), InvalidSetting> {
        let values = [("interval_s", self.interval_s), ("replicate_open_s", self.replicate_open_s)];
        for (name, seconds) in values {
            if !(1..=MAX_SECONDS).contains(&seconds) {
                let key = format!("{SECTION}.{name}");
                let reason = format!("{key} = {seconds}: use a value from 1 to {MAX_SECONDS}");
                return Err(InvalidSetting::new(&key, reason));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::config::{Config, Settings};

    fn set(volume: &Path, key: &str, value: &str) -> Result<(), String> {
        let values = [(key.to_owned(), value.to_owned())].into();
        Config::set(volume, &values).map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn intervals_are_set_and_checked() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(Config::path(dir.path()), crate::config::template::TEMPLATE).unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap(), Settings::default());
        set(dir.path(), "commit.interval_s", "30").unwrap();
        assert_eq!(Settings::load(dir.path()).unwrap().commit.interval().as_secs(), 30);
        assert!(set(dir.path(), "commit.interval_s", "0").unwrap_err().contains("from 1 to"));
        assert!(set(dir.path(), "commit.interval", "1").unwrap_err().contains("`interval_s`"));
    }
}
