//! `cairn config set`: shows and changes settings, and applies them to the running volume.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::policy::rules;
use crate::config::{Config, ConfigError, Upkeep};
use crate::metadata::EventKind;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::ProgressReport;
use crate::volume::settings::{apply_to_machine, offline_grace};
use crate::volume::{Volume, record_event};

/// Returns the volume's policy and its replication and capacity settings.
pub(crate) fn show(volume: &Volume) -> Value {
    let (policy, upkeep) = (volume.policy.read().clone(), volume.upkeep.read().clone());
    json!({
        "policy": policy.to_string(), "values": policy,
        "replication": upkeep.replication, "capacity": upkeep.capacity,
    })
}

/// Changes values in `cairn.toml` and options of the volume's policy. Runtime settings take effect
/// immediately, and the others at the next mount.
pub(crate) fn set(
    volume: &Volume,
    values: &BTreeMap<String, String>,
    policy: &str,
    progress: &mut dyn FnMut(ProgressReport),
) -> Result<Value, Failure> {
    if !policy.is_empty() {
        // Validate the policy before changing anything.
        rules::changed_policy(volume, policy)?;
    }
    let later: Vec<&String> = values.keys().filter(|key| !Upkeep::has(key)).collect();
    if !values.is_empty() {
        for key in change(volume, values)? {
            let value = values.get(&key).map_or("", String::as_str);
            record_event(volume, EventKind::SettingChanged, &key, value);
        }
    }
    let mut shown = match policy {
        "" => show(volume),
        text => {
            let set = rules::set_volume(volume, text, progress)?;
            let mut shown = show(volume);
            shown["contents"] = set["contents"].clone();
            shown
        }
    };
    shown["at_next_mount"] = json!(later);
    Ok(shown)
}

fn change(volume: &Volume, values: &BTreeMap<String, String>) -> Result<Vec<String>, Failure> {
    // Hold the lock until the change is applied, so that concurrent changes leave the file and the
    // running values in agreement.
    let mut now = volume.upkeep.write();
    let (config, changed) = Config::set(&volume.dir, values).map_err(|error| match error {
        ConfigError::Io { .. } => failed(error),
        error => Failure::new(ErrorCode::Usage, error.to_string()),
    })?;
    *now = config.upkeep();
    let mut told = Ok(());
    let grace = offline_grace(&now.replication);
    volume.replicator.set_times(grace, |options| told = apply_to_machine(&now, options));
    told.map_err(failed)?;
    Ok(changed)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::replication::machine::MachineOptions;

    #[test]
    fn by_hand_nothing_is_given_up_read_back_or_sampled() {
        let (mut upkeep, mut options) = (Upkeep::default(), MachineOptions::default());
        apply_to_machine(&upkeep, &mut options).unwrap();
        assert_eq!(offline_grace(&upkeep.replication), Duration::from_mins(15));
        assert_eq!((options.sample_contents, options.scrub_period.as_secs()), (64, 30 * 86_400));
        upkeep.replication.automatic = false;
        apply_to_machine(&upkeep, &mut options).unwrap();
        assert_eq!(offline_grace(&upkeep.replication), Duration::MAX);
        assert_eq!((options.sample_contents, options.scrub_period), (0, Duration::MAX));
    }
}
