//! The settings that a writer session publishes in its ownership record, so that a recovery can
//! restore them.
//!
//! Anyone with write access to a backend can change them, and anyone with read access can see them.
//! Hooks, schedules, backup folders and HTTP settings run programs, send data, open ports and may
//! hold secrets, so they are listed but not saved.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use crate::config::{Config, ConfigError, LocalRole, Origin, Settings};
use crate::replication::{OwnerRecord, Registry};
use crate::types::{BackendId, printable};
use crate::volume::workers::hooks::hook_name;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedSettings {
    /// Values that differ from the defaults, by `section.key`.
    values: BTreeMap<String, String>,
    /// Descriptions of the settings that are not saved.
    omitted: Vec<String>,
    /// Marker ids, which identify a backend at a new address.
    pub markers: BTreeMap<BackendId, Uuid>,
}

/// The settings that a recovery did and did not restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct RestoredSettings {
    pub restored: Vec<String>,
    pub not_restored: Vec<String>,
}

/// Returns whether a recovery restores `key`. The policy is taken from the manifest instead, and
/// the local store's role from the flags of `recover`.
fn is_restorable(key: &str) -> bool {
    !key.starts_with("http.")
        && !key.starts_with("backup.")
        && !matches!(key, "volume.policy" | "store.role" | "store.cache_bytes")
}

impl SavedSettings {
    /// Returns a function that reads the current settings. While `cairn.toml` is invalid, it keeps
    /// returning the last valid ones.
    pub fn reader(dir: PathBuf, registry: Weak<Registry>) -> Box<dyn Fn() -> Value + Send + Sync> {
        let last = Mutex::new(Self::default());
        Box::new(move || {
            let mut last = last.lock();
            match Self::of(&dir) {
                Ok(read) => (last.values, last.omitted) = (read.values, read.omitted),
                Err(error) => tracing::debug!(%error, "cannot read the settings"),
            }
            if let Some(registry) = Weak::upgrade(&registry).as_ref().map(Arc::as_ref) {
                last.markers = registry.markers();
            }
            serde_json::to_value(&*last).unwrap_or_default()
        })
    }

    fn of(dir: &Path) -> Result<Self, ConfigError> {
        let (settings, origins) = Settings::load(dir)?;
        let [current, defaults] = [&settings, &Settings::default()]
            .map(|all| serde_json::to_value(all).unwrap_or_default());
        let (config, mut saved) = (settings.config, Self::default());
        for (name, _) in origins.iter().filter(|(_, origin)| **origin == Origin::File) {
            let Some((section, key)) = name.split_once('.') else { continue };
            let value = &current[section][key];
            if *value == defaults[section][key] {
                continue;
            }
            if is_restorable(name) {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                saved.values.insert(name.clone(), text);
            } else if matches!(section, "http" | "backup") {
                saved.omitted.push(format!("setting {name}"));
            }
        }
        if config.store.role == LocalRole::Cache {
            let size = config.store.cache_bytes;
            saved.omitted.push(format!("the local store's role (it was a cache of {size})"));
        }
        for spec in &settings.schedules {
            saved.omitted.push(format!("schedule {} ({})", spec.name, spec.summary()));
        }
        for hook in &config.hooks {
            let alarms: Vec<&str> = hook.on.iter().map(|kind| kind.as_str()).collect();
            saved.omitted.push(format!("hook ({}) on {}", hook_name(hook), alarms.join(", ")));
        }
        Ok(saved)
    }

    /// Returns the settings of the latest owner that published any.
    pub fn latest(owners: Vec<OwnerRecord>) -> Option<Self> {
        owners.into_iter().find_map(|owner| serde_json::from_value(owner.settings).ok())
    }

    /// Writes `saved` into a new volume's `cairn.toml`.
    pub fn restore(saved: Option<&Self>, dir: &Path) -> RestoredSettings {
        let Some(saved) = saved else {
            let none = "settings and hooks (the backends hold no copy of them)".to_owned();
            return RestoredSettings { restored: Vec::new(), not_restored: vec![none] };
        };
        let mut report = RestoredSettings::default();
        let mut values = saved.values.clone();
        values.retain(|key, _| is_restorable(key));
        // Some values are only valid together, such as the parts of the memory budget.
        let all_at_once = Config::set(dir, &values).is_ok();
        for (key, value) in values {
            let line = printable(&format!("{key} = {value}"));
            match all_at_once.then_some(()).map_or_else(|| set_one(dir, key, value), Ok) {
                Ok(()) => report.restored.push(line),
                Err(error) => report.not_restored.push(format!("setting {line} ({error})")),
            }
        }
        report.not_restored.extend(saved.omitted.iter().map(|text| printable(text)));
        report
    }
}

fn set_one(dir: &Path, key: String, value: String) -> Result<(), ConfigError> {
    Config::set(dir, &[(key, value)].into()).map(drop)
}
