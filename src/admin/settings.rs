//! `cairn config set`: shows and changes settings, and applies them to the running volume.
//!
//! Some settings take effect only after the user confirms them on this machine with
//! `cairn config confirm`: those that other nodes have sent, and those that a recovery has
//! disabled. They include the protections, which run programs, send data and grant access.

use std::collections::BTreeMap;

use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, usage};
use cairnfs_metadata::EventKind;
use cairnfs_volume::config::{Config, ConfigError, RuntimeSettings, Settings};
use cairnfs_volume::protocol::operations::settings::{
    ChangedSettings, ConfirmSettings, ConfirmedSettings, GetSettings, SetSettings, VolumeSettings,
};
use cairnfs_volume::protocol::request::{decode, encode};
use cairnfs_volume::settings::credentials::adopt_confirmed;
use cairnfs_volume::settings::protections::Protections;
use cairnfs_volume::settings::unconfirmed::Unconfirmed;
use cairnfs_volume::settings::{apply_to_machine, offline_grace};
use cairnfs_volume::{Volume, record_event};

use super::operation::{Context, Operation, Registered, register};
use super::policy::rules;

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<GetSettings>(), register::<SetSettings>(), register::<ConfirmSettings>()];

/// The settings that are read from `cairn.toml` for each request that needs them.
const READ_ON_DEMAND: [&str; 3] = ["backup.folders", "access.http_sources", "access.trust_network"];

/// Returns whether a change to the setting `key` takes effect without a new mount.
fn applies_immediately(key: &str) -> bool {
    RuntimeSettings::has(key) || READ_ON_DEMAND.contains(&key)
}

impl Operation for GetSettings {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<VolumeSettings> {
        current_settings(volume)
    }
}

impl Operation for SetSettings {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<ChangedSettings> {
        let Self { values, policy } = self;
        if !policy.is_empty() {
            // Validate the policy before changing anything.
            rules::changed_policy(volume, &policy)?;
        }

        let at_next_mount =
            values.keys().filter(|key| !applies_immediately(key)).cloned().collect();
        if !values.is_empty() {
            for key in change(volume, &values)? {
                let value = values.get(&key).map_or("", String::as_str);
                record_event(volume, EventKind::SettingChanged, &key, value);
            }
        }

        let policy_change = match policy.as_str() {
            "" => None,
            text => Some(rules::set_volume(volume, text, progress)?),
        };
        let contents = policy_change.as_ref().map(|change| change.contents);
        let warnings =
            policy_change.into_iter().flat_map(|change| [change.warning, change.unmet_target]);
        let warning = warnings.flatten().reduce(|first, second| format!("{first}; {second}"));
        Ok(ChangedSettings {
            settings: current_settings(volume)?,
            contents,
            at_next_mount,
            warning,
        })
    }
}

impl Operation for ConfirmSettings {
    fn run(self, Context { volume, client, .. }: Context<'_>) -> Result<ConfirmedSettings> {
        let is_http_client = client == 0;
        if is_http_client {
            let text = "settings cannot be confirmed over HTTP";
            return Err(Error::new(ErrorCode::Denied, text).with_hint("use `cairn config confirm`"));
        }
        let mut confirmed = ConfirmedSettings::default();
        confirm_or_discard_received(volume, &self, &mut confirmed)?;
        confirm_or_discard_recovered(volume, self.discard, &mut confirmed)?;
        volume.registry.activity().note();
        Ok(confirmed)
    }
}

/// Enables or discards what other nodes have sent.
fn confirm_or_discard_received(
    volume: &Volume,
    request: &ConfirmSettings,
    confirmed: &mut ConfirmedSettings,
) -> Result<()> {
    let set_value = |key: &str, text| {
        let values = BTreeMap::from([(key.to_owned(), text)]);
        change(volume, &values).map(drop)
    };
    let pending =
        Unconfirmed::settle(&volume.dir, request.discard, request.reviewed.as_deref(), &set_value)?;
    let names = pending.protections().names();
    if request.discard {
        confirmed.discarded.extend(names);
        confirmed.discarded.extend(pending.backend_changes.iter().map(Unconfirmed::describe));
        confirmed.discarded.extend(pending.describe_credentials());
        return Ok(());
    }

    if !names.is_empty() {
        volume.hooks.set(Settings::load(&volume.dir).map_err(failed)?.config.hooks);
    }
    for name in &names {
        record_event(volume, EventKind::SettingChanged, name, "confirmed from another node");
    }
    confirmed.enabled.extend(names);

    // A failure is only logged, because the node retries and the cluster status shows the cause.
    if !pending.credentials.is_empty()
        && let Err(error) = adopt_confirmed(volume)
    {
        tracing::warn!(%error, "cannot use a confirmed source of credentials yet");
    }
    confirmed.enabled.extend(pending.describe_credentials());
    confirmed.backend_changes = pending.backend_changes;
    Ok(())
}

/// Enables or discards what a recovery has disabled.
fn confirm_or_discard_recovered(
    volume: &Volume,
    discard: bool,
    confirmed: &mut ConfirmedSettings,
) -> Result<()> {
    let mut pending = Protections::disabled(&volume.dir)?;
    if discard {
        confirmed.discarded.extend(pending.names());
    } else {
        pending = pending.enable(&volume.dir)?;
        volume.hooks.add(&pending.hooks);
        for name in pending.names() {
            record_event(volume, EventKind::SettingChanged, &name, "confirmed after a recovery");
            confirmed.enabled.push(name);
        }
    }

    confirmed.not_restored = pending.omitted;
    Protections::default().store_disabled(&volume.dir)
}

/// Returns the volume's policy and its replication and capacity settings.
fn current_settings(volume: &Volume) -> Result<VolumeSettings> {
    let policy = volume.policy.read().clone();
    let runtime_settings = volume.runtime_settings.read().clone();
    // The response types have the same keys as the two sections, so they are converted through
    // JSON.
    Ok(VolumeSettings {
        policy: policy.to_string(),
        values: policy,
        replication: decode(encode(&runtime_settings.replication)?)?,
        capacity: decode(encode(&runtime_settings.capacity)?)?,
    })
}

/// Writes `values` to `cairn.toml`, applies the runtime settings and returns the changed keys.
pub fn change(volume: &Volume, values: &BTreeMap<String, String>) -> Result<Vec<String>> {
    // Hold the lock until the change is applied, so that concurrent changes leave the file and the
    // running values in agreement.
    let mut runtime_settings = volume.runtime_settings.write();
    let (config, changed) = Config::set(&volume.dir, values).map_err(|error| match error {
        ConfigError::Io { .. } => failed(error),
        error => usage(error),
    })?;
    *runtime_settings = config.runtime_settings();

    // `set_times` takes a callback that cannot fail, so the result is passed out in a variable.
    let mut apply_result = Ok(());
    let grace = offline_grace(&runtime_settings.replication);
    volume
        .replicator
        .set_times(grace, |options| apply_result = apply_to_machine(&runtime_settings, options));
    apply_result?;
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use cairnfs_replication::machine::MachineOptions;

    use super::*;

    #[test]
    fn manual_mode_disables_grace_scrub_and_sampling() {
        let mut runtime_settings = RuntimeSettings::default();
        let mut options = MachineOptions::default();
        apply_to_machine(&runtime_settings, &mut options).unwrap();
        assert_eq!(offline_grace(&runtime_settings.replication), Duration::from_mins(15));
        assert_eq!((options.sample_contents, options.scrub_period.as_secs()), (64, 30 * 86_400));
        runtime_settings.replication.automatic = false;
        apply_to_machine(&runtime_settings, &mut options).unwrap();
        assert_eq!(offline_grace(&runtime_settings.replication), Duration::MAX);
        assert_eq!((options.sample_contents, options.scrub_period), (0, Duration::MAX));
    }
}
