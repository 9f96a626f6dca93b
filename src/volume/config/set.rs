//! Sets values by `section.key`, and validates the result before writing it.
//!
//! The values are applied to the parsed document, which keeps its comments. The edited text is then
//! loaded like any other file, and replaces `cairn.toml` only if that succeeds.

use std::collections::BTreeMap;
use std::path::Path;

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::word::keyword;

use super::error::{ConfigError, InvalidSetting};
use super::keys::{KEYS, Key, unknown_key, unknown_section};
use super::load::Settings;
use super::runtime_settings::RuntimeSettings;
use super::sections::Config;
use super::source::Source;

/// Returns the setting that `name`, a `section.key` in any letter case, refers to. Fails if it
/// is unknown or has to be changed in another way.
fn settable_key(name: &str) -> Result<&'static Key> {
    let name = keyword(name);
    let Some((section, key)) = name.split_once('.') else {
        let unknown = unknown_key("", &name);
        return Err(usage(format!("expected SECTION.KEY, such as replication.grace_s: {unknown}")));
    };

    match (section, key) {
        ("volume", "policy") => {
            Err(usage("change the policy with `cairn policy set`, which also applies it"))
        }
        ("policies", _) => Err(usage("define a named policy with `cairn policy define`")),
        ("backends", _) => Err(usage("change a backend with `cairn backend set`")),
        ("schedules", _) => Err(usage("change a schedule with `cairn schedule add --replace`")),
        ("hooks", _) => Err(usage("change hooks with `cairn hooks add` and `cairn hooks rm`")),
        ("backup_targets", _) => Err(usage("`cairn backup create --to TARGET` adds a target")),
        _ if KEYS.iter().all(|setting| setting.section != section) => {
            Err(usage(unknown_section(section)))
        }
        _ => Key::find(section, key),
    }
}

/// Writes a value into the document, and keeps the trailing comment of the old one.
fn write_value(document: &mut toml_edit::DocumentMut, key: &Key, new_value: &toml::Value) {
    let table = document.entry(key.section).or_insert_with(toml_edit::table);
    let mut value = key.kind.notation(new_value);
    if let Some(old) = table.get(key.name).and_then(toml_edit::Item::as_value) {
        *value.decor_mut() = old.decor().clone();
    }
    table[key.name] = toml_edit::Item::Value(value);
}

impl Config {
    /// Sets values in the file by `section.key`. If any value is invalid, nothing changes. Returns
    /// the resulting configuration and the keys that changed.
    ///
    /// # Errors
    /// [`ConfigError`], with a hint about valid input.
    pub fn set(
        volume: &Path,
        values: &BTreeMap<String, String>,
    ) -> Result<(Self, Vec<String>), ConfigError> {
        let environment = |name: &str| std::env::var(name).ok();
        Self::set_with(volume, values, &environment)
    }

    fn set_with(
        volume: &Path,
        values: &BTreeMap<String, String>,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(Self, Vec<String>), ConfigError> {
        let path = Self::path(volume);
        let invalid = |reason: String| ConfigError::Invalid { path: path.clone(), reason };
        let mut settings = Settings::default();
        let mut changed = Vec::new();
        Self::edit_checked(volume, |document| {
            let before = Self::parse(&path, &document.to_string(), environment)?.settings;
            let current = toml::Table::try_from(&before).map_err(|e| invalid(e.to_string()))?;

            let mut seen_keys = Vec::new();
            for (name, text) in values {
                let key = settable_key(name).map_err(|error| invalid(error.into()))?;
                let full_name = key.full_name();
                if seen_keys.contains(&full_name) {
                    return Err(invalid(format!("{full_name} is set twice")));
                }

                let new_value =
                    key.kind.parse(text).map_err(|e| invalid(format!("{full_name}: {e}")))?;
                seen_keys.push(full_name);

                let old_value = current.get(key.section).and_then(|keys| keys.get(key.name));
                if old_value == Some(&new_value) {
                    // The value is unchanged, so keep the user's notation.
                    continue;
                }

                let variable = key.variable();
                if environment(&variable).is_some() {
                    let reason = format!("it overrides {name} in cairn.toml; unset it first");
                    return Err(ConfigError::Environment { name: variable, reason });
                }

                write_value(document, key, &new_value);
                changed.push(name.clone());
            }

            let edited = document.to_string();
            let source = Source::parse(&path, &edited)?.without_lines();
            settings = Self::from_source(&source, environment)?.settings;
            Ok(())
        })?;

        Ok((settings.config, changed))
    }

    /// Returns the settings that can change without a remount.
    #[must_use]
    pub fn runtime_settings(&self) -> RuntimeSettings {
        RuntimeSettings { replication: self.replication.clone(), capacity: self.capacity.clone() }
    }
}

impl Settings {
    /// Checks `text` as the value of `name`, a `section.key`, with all other settings at their
    /// defaults.
    pub fn check_value(name: &str, text: &str) -> Result<()> {
        // Load an empty file, with the value supplied as if by its environment variable.
        let variable = settable_key(name)?.variable();
        let environment = |requested: &str| (requested == variable).then(|| text.to_owned());
        match Config::parse(Path::new(""), "", &environment) {
            Err(ConfigError::Environment { reason, .. }) => {
                // The caller names the key itself, so it is removed from the message.
                Err(usage(InvalidSetting::without_key(&reason, name)))
            }
            parsed => parsed.map(drop).map_err(usage),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::template::TEMPLATE;

    fn set(volume: &Path, values: &[(&str, &str)]) -> Result<Config, String> {
        let values = values.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned()));
        let environment = |name: &str| (name == "CAIRN_LOG_LEVEL").then(|| "debug".to_owned());
        let set = Config::set_with(volume, &values.collect(), &environment);
        set.map(|(config, _)| config).map_err(|e| e.to_string())
    }

    #[test]
    fn set_is_atomic_and_keeps_comments() {
        let dir = tempfile::tempdir().unwrap();
        let path = Config::path(dir.path());
        std::fs::write(&path, TEMPLATE.replace("grace_s = 900", "grace_s = 900 # ours")).unwrap();
        let config = set(
            dir.path(),
            &[
                ("replication.grace_s", "60"),
                ("replication.automatic", "false"),
                ("replication.scrub_bytes_per_second", "1MiB"),
                ("replication.dedup_proof_s", "604800"),
                ("capacity.cost_ceiling", "12"),
                ("http.hosts", "nas.lan, nas"),
            ],
        );

        let config = config.unwrap();
        let RuntimeSettings { replication, capacity } = config.runtime_settings();
        assert_eq!((replication.grace_s, replication.automatic), (60, false));
        assert_eq!(replication.scrub_bytes_per_second.0, 1 << 20);
        assert_eq!(capacity.cost_ceiling, "12");
        assert_eq!(config.http.hosts, ["nas.lan", "nas"]);

        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.contains("\ngrace_s = 60 # ours\n"), "{text}");
        assert_eq!(text.lines().count(), TEMPLATE.lines().count());

        for (key, value, expected) in [
            ("replication.grace", "1", "did you mean `grace_s`"),
            ("replication.retry_interval_s", "0", "at least 1"),
            ("replication.grace_s", "soon", "soon"),
            ("replication.grace_s", "99999999999", "ten years"),
            ("log.level", "warn", "unset it"),
            ("volume.policy", "min=1", "cairn policy set"),
            ("backends", "x", "SECTION.KEY"),
        ] {
            let error = set(dir.path(), &[("mount.threads", "8"), (key, value)]).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    }
}
