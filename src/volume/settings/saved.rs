//! The copy of a volume's settings that is stored on its backends, so that a recovery can restore
//! them. It is part of the *ownership record*, in which a writer announces that it owns the volume.
//!
//! On a backend without encryption, anyone with write access can change them, and anyone with read
//! access can see them. The settings that only the owner may set belong to the machine, so they are
//! listed but not saved.
//!
//! The protections run programs and grant access, so a recovery enables them only if they come from
//! an encrypted backend, which authenticates them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Weak;

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{BackendId, ByteSize, printable};
use cairnfs_replication::{OwnerRecord, Policy, Registry};
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::protections::Protections;
use crate::config::{
    Config, ConfigError, FORMER_OWNER_KEY, LEAST_CACHE, LocalChange, LocalRole, MOUNT_FLAGS_KEY,
    Origin, Settings, is_owner_only,
};
use crate::mountpoint::adopted::AdoptedFolder;

/// The settings of a volume, in the form in which they are published on its backends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedSettings {
    /// Values that differ from the defaults, by `section.key`.
    values: BTreeMap<String, String>,
    /// Descriptions of the settings that are not saved.
    omitted: Vec<String>,
    /// The size of the local store, if it is a cache.
    cache_bytes: Option<u64>,
    /// The existing folder that was turned into the volume's mountpoint, if any. It starts with `~`
    /// if it is in the home directory. A recovery only proposes this path.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub folder: Option<String>,
    /// The random id that is stored on each backend. It identifies the backend at a new address.
    pub markers: BTreeMap<BackendId, Uuid>,
    #[serde(deserialize_with = "or_omitted")]
    protections: Protections,
    /// The protections that an earlier recovery has disabled. Publishing them does not authenticate
    /// them.
    #[serde(deserialize_with = "or_omitted")]
    disabled: Protections,
    /// Whether only a holder of the volume's keys can have written `protections`.
    #[serde(skip)]
    is_authentic: bool,
}

/// The size limit of the saved protections, of which the enabled and the disabled ones get half
/// each. The whole ownership record must fit one block of 2 MiB.
const MAX_PROTECTION_BYTES: usize = 1 << 20;

/// Deserializes protections. If a later release has saved them in an unknown form, they are listed
/// as omitted, so that the other settings stay readable.
fn or_omitted<'d, D: Deserializer<'d>>(deserializer: D) -> Result<Protections, D::Error> {
    Ok(serde_json::from_value(Value::deserialize(deserializer)?).unwrap_or_else(|error| {
        let omitted = vec![format!("schedules, hooks and tokens ({error})")];
        Protections { omitted, ..Protections::default() }
    }))
}

/// The settings that a recovery did and did not restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RestoredSettings {
    pub restored: Vec<String>,
    pub not_restored: Vec<String>,
    /// The number of entries in `not_restored` that `cairn config confirm` can enable.
    pub disabled: usize,
}

/// Returns whether a recovery restores `key`. The policy is taken from the manifest instead, and
/// the local store's role from [`SavedSettings::local_store`].
fn is_restorable(key: &str) -> bool {
    // The mount flags only take rights away.
    (!is_owner_only(key) || key == MOUNT_FLAGS_KEY)
        && !matches!(key, "volume.policy" | "store.role" | "store.cache_bytes")
}

/// Returns the entry of `omitted` for a cache. That list is stored as texts, so
/// [`SavedSettings::local_store`] finds the entry by this wording.
fn describe_cache(size: ByteSize) -> String {
    format!("the local store's role (it was a cache of {size})")
}

impl SavedSettings {
    /// Returns a function that reads the current settings. While `cairn.toml` is invalid, it keeps
    /// returning the last valid ones.
    pub fn reader(dir: PathBuf, registry: Weak<Registry>) -> Box<dyn Fn() -> Value + Send + Sync> {
        let last_valid = Mutex::new(Self::default());
        Box::new(move || {
            let mut last_valid = last_valid.lock();
            match Self::collect(&dir) {
                Ok(read) => {
                    *last_valid = Self { markers: std::mem::take(&mut last_valid.markers), ..read }
                }
                Err(error) => tracing::debug!(%error, "cannot read the settings"),
            }

            let registry = Weak::upgrade(&registry);
            if let Some(registry) = &registry {
                last_valid.markers = registry.markers();
            }

            let are_all_encrypted = registry
                .is_some_and(|registry| registry.specs().iter().all(BackendSpec::is_encrypted));
            if !are_all_encrypted {
                last_valid.protections.omit_secrets();
                last_valid.disabled.omit_secrets();
            }
            serde_json::to_value(&*last_valid).unwrap_or_default()
        })
    }

    /// Reads the settings to publish from a volume folder, except for the markers.
    fn collect(dir: &Path) -> Result<Self> {
        let (settings, origins) = Settings::load_with_origins(dir).map_err(failed)?;
        let current = serde_json::to_value(&settings).unwrap_or_default();
        let defaults = serde_json::to_value(Settings::default()).unwrap_or_default();
        let mut saved = Self {
            protections: Protections::enabled(dir, &settings),
            disabled: Protections::disabled(dir)?,
            folder: AdoptedFolder::of_volume(dir).and_then(|folder| folder.portable_path()),
            ..Self::default()
        };

        let config = settings.config;
        if !config.backends.iter().all(BackendSpec::is_encrypted) {
            saved.protections.omit_secrets();
            saved.disabled.omit_secrets();
        }

        for protections in [&mut saved.protections, &mut saved.disabled] {
            if serde_json::to_vec(protections).map_err(failed)?.len() > MAX_PROTECTION_BYTES / 2 {
                let omitted = vec!["schedules, hooks and tokens (they are too large)".to_owned()];
                *protections = Protections { omitted, ..Protections::default() };
            }
        }

        for (name, _) in origins.iter().filter(|(_, origin)| **origin == Origin::File) {
            let Some((section, key)) = name.split_once('.') else { continue };
            let value = &current[section][key];
            if *value == defaults[section][key] {
                continue;
            }

            if is_restorable(name) {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                saved.values.insert(name.clone(), text);
            } else if is_owner_only(name) && name != FORMER_OWNER_KEY {
                saved.omitted.push(format!("setting {name}"));
            }
        }

        if config.store.role == LocalRole::Cache {
            let size = config.store.cache_bytes;
            saved.cache_bytes = Some(size.into());
            saved.omitted.push(describe_cache(size));
        }
        Ok(saved)
    }

    /// Returns the settings of the latest owner that published any. Both lists of owners are newest
    /// first. The protections are authentic if they equal the latest ones in `authentic_owners`.
    pub fn latest(
        owners: Vec<OwnerRecord>,
        authentic_owners: impl FnOnce() -> Vec<OwnerRecord>,
    ) -> Option<Self> {
        let first_settings = |owners: Vec<OwnerRecord>| -> Option<Self> {
            owners.into_iter().find_map(|owner| serde_json::from_value(owner.settings).ok())
        };
        let mut latest = first_settings(owners)?;
        latest.is_authentic = !latest.protections.is_empty()
            && first_settings(authentic_owners())
                .is_some_and(|authentic| authentic.protections == latest.protections);
        Some(latest)
    }

    /// Withdraws the authenticity of these settings unless `is_trusted`.
    pub fn trusted_if(self, is_trusted: bool) -> Self {
        Self { is_authentic: self.is_authentic && is_trusted, ..self }
    }

    /// Writes `saved` into a new volume's folder.
    pub fn restore(saved: Option<&Self>, dir: &Path) -> Result<RestoredSettings> {
        let Some(saved) = saved else {
            let notice = "settings and hooks (the backends hold no copy of them)".to_owned();
            return Ok(RestoredSettings {
                not_restored: vec![notice],
                ..RestoredSettings::default()
            });
        };

        let mut report = saved.restore_values(dir);
        let mut disabled = saved.disabled.clone();
        if saved.is_authentic {
            let enabled = saved.protections.clone().enable(dir)?;
            report.restored.extend(enabled.names());
            disabled.omitted.extend(enabled.omitted);
        } else {
            disabled.append(saved.protections.clone());
        }

        let reason = "(disabled, because nothing authenticates it)";
        report.not_restored.extend(disabled.names().iter().map(|name| format!("{name} {reason}")));
        report.not_restored.extend(disabled.omitted.iter().map(|text| printable(text)));
        report.disabled = disabled.len();
        disabled.store_disabled(dir)?;
        Ok(report)
    }

    /// Returns the settings for the local store of a recovered volume, and notes them in `report`.
    ///
    /// Without a `requested` role it becomes a replica, unless that alone would meet the policy's
    /// minimum. Writes would then be acknowledged without a backend.
    pub fn local_store(
        &self,
        requested: LocalChange,
        policy: &Policy,
        report: &mut RestoredSettings,
    ) -> LocalChange {
        let Some(size) = self.cache_bytes.map(ByteSize) else { return requested };
        let mut local = requested;
        if requested.role.is_none() && policy.min < 2 && u64::from(size) >= LEAST_CACHE {
            local = LocalChange { role: Some(LocalRole::Cache), cache_bytes: Some(size) };
            report.restored.push(format!("store.role = cache, store.cache_bytes = {size}"));
        }

        if local.role == Some(LocalRole::Cache) {
            report.not_restored.retain(|item| *item != describe_cache(size));
        }
        local
    }

    /// Restores only the values of `cairn.toml`, without the protections. That is all that a
    /// follower, which replicates another machine's volume, needs.
    pub fn restore_values(&self, dir: &Path) -> RestoredSettings {
        let mut report = RestoredSettings::default();
        let mut values = self.values.clone();
        values.retain(|key, _| is_restorable(key));

        // Some values are only valid together, such as the parts of the memory budget.
        let all_at_once = Config::set(dir, &values).is_ok();
        for (key, value) in values {
            let line = printable(&format!("{key} = {value}"));
            let result = if all_at_once { Ok(()) } else { set_one(dir, key, value) };
            match result {
                Ok(()) => report.restored.push(line),
                Err(error) => report.not_restored.push(format!("setting {line} ({error})")),
            }
        }
        report.not_restored.extend(self.omitted.iter().map(|text| printable(text)));
        report
    }
}

fn set_one(dir: &Path, key: String, value: String) -> Result<(), ConfigError> {
    Config::set(dir, &[(key, value)].into()).map(drop)
}
