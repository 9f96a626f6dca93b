//! The volume's settings under the names that clients of IPFS Kit's replication API use.
//!
//! Each field stands for a key of the replication policy or of `cairn.toml`. A request's fields are
//! translated to those keys and merged into a [`SettingsPatch`], which rejects contradictions.

use cairnfs_base::types::printable;
use cairnfs_volume::protocol::operations::settings::VolumeSettings;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::fields::{bytes_of_gb, gb_of_bytes};
use crate::api::error::{Problem, usage};
use crate::api::routes::settings_patch::{SettingsPatch, backend_list, policy_part};

/// Settings under IPFS Kit's names. Omitted fields stay unchanged.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct IpfsKitSettings {
    /// The policy's `min`.
    pub min_replicas: Option<u8>,
    /// The policy's `target`.
    pub target_replicas: Option<u8>,
    /// The policy's `max`.
    pub max_replicas: Option<u8>,
    /// `capacity.local_alarm_bytes` in GB: the size of the local store that raises an alarm.
    pub max_size_gb: Option<f64>,
    /// `capacity.alarm_bytes` in GB: the total file size that raises an alarm.
    pub max_total_storage_gb: Option<f64>,
    /// `replication.automatic`.
    pub auto_replication: Option<bool>,
    /// The policy's `strategy`; `size_based` means `size`.
    pub replication_strategy: Option<String>,
    /// Another name for `replication_strategy`.
    pub policy: Option<String>,
    /// The policy's `prefer`. Each backend must exist, and their order has no effect.
    pub preferred_backends: Option<Vec<String>>,
    /// `replication.probe_interval_s`.
    pub health_check_interval: Option<u64>,
    /// `replication.check_interval_s`.
    pub replication_check_interval: Option<u64>,
    /// Must be true: metadata checkpoints are always copied to the backends.
    pub emergency_backup_enabled: Option<bool>,
}

/// Returns Cairn's name for a strategy. The policy parser rejects unknown names.
fn cairn_strategy_name(field: &str, name: &str) -> Result<String, Problem> {
    match name.trim().to_ascii_lowercase().as_str() {
        "size_based" => Ok("size".into()),
        "conservative" | "aggressive" => Err(usage(format!(
            "{field} `{}` is not supported: a strategy only ranks the backends; set \
             target_replicas to change the number of copies",
            printable(name)
        ))),
        name => Ok(name.into()),
    }
}

impl IpfsKitSettings {
    /// Returns the `current` settings, with every field set.
    pub fn of(current: &VolumeSettings) -> Self {
        let VolumeSettings { values, replication, capacity, .. } = current;
        let strategy = policy_part(values, "strategy");
        let strategy = if strategy == "size" { "size_based".to_owned() } else { strategy };
        Self {
            min_replicas: Some(values.min),
            target_replicas: Some(values.target),
            max_replicas: Some(values.max),
            max_size_gb: Some(gb_of_bytes(capacity.local_alarm_bytes)),
            max_total_storage_gb: Some(gb_of_bytes(capacity.alarm_bytes)),
            auto_replication: Some(replication.automatic),
            replication_strategy: Some(strategy.clone()),
            policy: Some(strategy),
            preferred_backends: Some(values.prefer.iter().map(ToString::to_string).collect()),
            health_check_interval: Some(replication.probe_interval_s),
            replication_check_interval: Some(replication.check_interval_s),
            emergency_backup_enabled: Some(true),
        }
    }

    /// Removes the fields that repeat the `current` settings.
    pub fn without_unchanged(self, current: &VolumeSettings) -> Self {
        let in_effect = Self::of(current);
        macro_rules! keep_changed {
            ($($field:ident),*) => {
                Self { $($field: if self.$field == in_effect.$field { None } else { self.$field }),* }
            };
        }

        keep_changed!(
            min_replicas,
            target_replicas,
            max_replicas,
            max_size_gb,
            max_total_storage_gb,
            auto_replication,
            replication_strategy,
            policy,
            preferred_backends,
            health_check_interval,
            replication_check_interval,
            emergency_backup_enabled
        )
    }

    /// Adds the given fields to `patch`. `backends` has the IDs of the volume's locations.
    pub fn add_to(self, patch: &mut SettingsPatch, backends: &[String]) -> Result<(), Problem> {
        if self.emergency_backup_enabled == Some(false) {
            return Err(usage(
                "emergency_backup_enabled cannot be false: Cairn always copies its metadata \
                 checkpoints to the backends, because recovery needs them",
            ));
        }

        patch.set("min_replicas", "min", self.min_replicas)?;
        patch.set("target_replicas", "target", self.target_replicas)?;
        patch.set("max_replicas", "max", self.max_replicas)?;
        patch.set("auto_replication", "replication.automatic", self.auto_replication)?;
        let probe_interval_s = self.health_check_interval;
        patch.set("health_check_interval", "replication.probe_interval_s", probe_interval_s)?;
        let check_interval_s = self.replication_check_interval;
        patch.set(
            "replication_check_interval",
            "replication.check_interval_s",
            check_interval_s,
        )?;

        for (field, key, gb) in [
            ("max_size_gb", "capacity.local_alarm_bytes", self.max_size_gb),
            ("max_total_storage_gb", "capacity.alarm_bytes", self.max_total_storage_gb),
        ] {
            let bytes = gb.map(|gb| bytes_of_gb(field, gb)).transpose()?;
            patch.set(field, key, bytes)?;
        }

        for (field, name) in
            [("replication_strategy", self.replication_strategy), ("policy", self.policy)]
        {
            let cairn_name = name.map(|name| cairn_strategy_name(field, &name)).transpose()?;
            patch.set(field, "strategy", cairn_name)?;
        }

        let mut preferred = self.preferred_backends.iter().flatten();
        if let Some(unknown) = preferred.find(|id| !backends.contains(id)) {
            return Err(usage(format!(
                "preferred_backends: there is no backend `{}`; this volume has: {}",
                printable(unknown),
                backends.join(", ")
            )));
        }
        patch.set("preferred_backends", "prefer", self.preferred_backends.map(backend_list))
    }
}
