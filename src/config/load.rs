//! Loads and validates `cairn.toml`, with environment variables overriding the file.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::commit;
use super::commit::CommitConfig;
use super::error::ConfigError;
use super::local_role::{LEAST_CACHE, LocalRole};
use super::memory::MemoryPlan;
use super::sections::Config;
use crate::backends::BackendSpec;
use crate::replication::{InvalidPolicy, Policy, check_definition};
use crate::types::ByteSize;

/// The source of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The built-in default.
    Default,
    /// The volume's `cairn.toml`.
    File,
    /// A `CAIRN_` environment variable.
    Environment,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Default => "default",
            Self::File => "file",
            Self::Environment => "environment",
        })
    }
}

/// The origin of each `section.key`.
pub(super) type Origins = BTreeMap<String, Origin>;

impl Config {
    /// Returns the path of the configuration file in `volume`.
    #[must_use]
    pub fn path(volume: &Path) -> PathBuf {
        volume.join("cairn.toml")
    }

    /// Loads a volume's settings, with environment variables overriding the file. Also returns the
    /// origin of each `section.key`.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn load(volume: &Path) -> Result<(Self, BTreeMap<String, Origin>), ConfigError> {
        let environment = |name: &str| std::env::var(name).ok();
        Self::load_with(volume, &environment)
    }

    fn load_with(
        volume: &Path,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(Self, Origins), ConfigError> {
        let (settings, mut origins) = Self::load_settings(volume, environment)?;
        // Callers look up each key in the `Config`.
        origins.retain(|key, _| key.split('.').next() != Some(commit::SECTION));
        Ok((settings.config, origins))
    }

    pub(super) fn load_settings(
        volume: &Path,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(Settings, Origins), ConfigError> {
        let path = Self::path(volume);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(source) => return Err(ConfigError::Io { path, source }),
        };
        Self::parse(&path, &text, environment)
    }

    /// Parses and validates `text`, applying environment overrides.
    pub(super) fn parse(
        path: &Path,
        text: &str,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(Settings, Origins), ConfigError> {
        let invalid = |reason: String| ConfigError::Invalid { path: path.to_owned(), reason };
        let mut table: toml::Table = toml::from_str(text).map_err(|e| invalid(e.to_string()))?;
        let defaults =
            toml::Table::try_from(Settings::default()).map_err(|e| invalid(e.to_string()))?;
        let mut origins = BTreeMap::new();
        for (section, keys) in &defaults {
            for (key, default) in keys.as_table().into_iter().flatten() {
                let full = format!("{section}.{key}");
                let in_file = table.get(section).and_then(|s| s.get(key)).is_some();
                origins.insert(full.clone(), if in_file { Origin::File } else { Origin::Default });
                let name = env_name(section, key);
                if let Some(value) = environment(&name) {
                    let value = parse_like_default(&value, default)
                        .map_err(|reason| ConfigError::Environment { name, reason })?;
                    let entry =
                        table.entry(section.clone()).or_insert_with(|| toml::Table::new().into());
                    if let Some(section) = entry.as_table_mut() {
                        section.insert(key.clone(), value);
                    }
                    origins.insert(full, Origin::Environment);
                }
            }
        }
        let undecodable = |e: toml::de::Error| invalid(hint(e.message(), &defaults));
        let commit = table.remove(commit::SECTION).map(toml::Value::try_into).transpose();
        let commit: CommitConfig = commit.map_err(undecodable)?.unwrap_or_default();
        commit.check().map_err(&invalid)?;
        let config: Self = table.try_into().map_err(undecodable)?;
        let policy: Policy =
            config.volume.policy.parse().map_err(|e: InvalidPolicy| invalid(e.to_string()))?;
        for (name, text) in &config.policies {
            check_definition(&policy, name, text)
                .map_err(|e| invalid(format!("[policies] {name}: {e}")))?;
        }
        MemoryPlan::of(&config).map_err(&invalid)?;
        let size = config.store.cache_bytes;
        if config.store.role == LocalRole::Cache && size.0 < LEAST_CACHE {
            let minimum = ByteSize(LEAST_CACHE);
            return Err(invalid(format!("store.cache_bytes = {size}: must be at least {minimum}")));
        }
        config.replication.check().map_err(&invalid)?;
        config.capacity.ceiling().map_err(&invalid)?;
        config.http.check().map_err(&invalid)?;
        for hook in &config.hooks {
            hook.check().map_err(&invalid)?;
        }
        for spec in &config.backends {
            BackendSpec::parse(&spec.url, &[]).map_err(|e| invalid(e.to_string()))?;
        }
        Ok((Settings { config, commit }, origins))
    }

    /// Returns the configured volume policy.
    #[must_use]
    pub fn policy(&self) -> Policy {
        // `load` has already validated it.
        self.volume.policy.parse().unwrap_or_default()
    }
}

/// Returns the name of the environment variable that overrides a key.
pub(super) fn env_name(section: &str, key: &str) -> String {
    format!("CAIRN_{}_{}", section.to_uppercase(), key.to_uppercase())
}

/// Parses `text` as a value of the same type as `default`.
pub(super) fn parse_like_default(text: &str, default: &toml::Value) -> Result<toml::Value, String> {
    Ok(match default {
        toml::Value::Integer(_) => match text.parse::<ByteSize>() {
            Ok(size) => toml::Value::Integer(i64::try_from(size.0).map_err(|e| e.to_string())?),
            Err(error) => return Err(error.to_string()),
        },
        toml::Value::Array(_) => {
            let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
            toml::Value::Array(parts.map(|part| toml::Value::String(part.to_owned())).collect())
        }
        toml::Value::Boolean(_) => {
            toml::Value::Boolean(text.parse().map_err(|_| "expected true or false".to_owned())?)
        }
        _ => toml::Value::String(text.to_owned()),
    })
}

/// Adds the nearest known key to an error about an unknown one.
pub(super) fn hint(message: &str, defaults: &toml::Table) -> String {
    let message = message.trim();
    let Some(unknown) = message.split('`').nth(1).filter(|_| message.contains("unknown field"))
    else {
        return message.to_owned();
    };
    let mut known: Vec<&str> = defaults.keys().map(String::as_str).collect();
    known.extend(
        defaults
            .values()
            .filter_map(toml::Value::as_table)
            .flat_map(|t| t.keys().map(String::as_str)),
    );
    match known
        .into_iter()
        .min_by_key(|key| edit_distance(key, unknown))
        .filter(|key| edit_distance(key, unknown) <= 3)
    {
        Some(suggestion) => format!("unknown key `{unknown}`; did you mean `{suggestion}`?"),
        None => format!("unknown key `{unknown}`; `cairn config show` lists the known ones"),
    }
}

/// Levenshtein distance.
fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut before = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let cost = if x == *y { before } else { 1 + before.min(row[j]).min(row[j + 1]) };
            before = row[j + 1];
            row[j + 1] = cost;
        }
    }
    row[b.len()]
}

/// Every section of `cairn.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Settings {
    #[serde(flatten)]
    pub config: Config,
    pub commit: CommitConfig,
}

impl Settings {
    /// Like [`Config::load`], but includes `[commit]`.
    pub fn load(volume: &Path) -> Result<(Self, super::load::Origins), ConfigError> {
        Config::load_settings(volume, &|name| std::env::var(name).ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::TEMPLATE;

    fn load(
        text: &str,
        env_name: Option<(&str, &str)>,
    ) -> Result<(Config, BTreeMap<String, Origin>), ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(Config::path(dir.path()), text).unwrap();
        Config::load_with(dir.path(), &|name| {
            env_name.filter(|(n, _)| *n == name).map(|(_, v)| v.to_owned())
        })
    }

    #[test]
    fn template_matches_defaults() {
        assert_eq!(load(TEMPLATE, None).unwrap().0, Config::default());
    }

    #[test]
    fn environment_overrides_file() {
        let env_name = Some(("CAIRN_MOUNT_DIRTY_BYTES", "1MiB"));
        let (config, origins) = load("[mount]\ndirty_bytes = 5\nthreads = 9\n", env_name).unwrap();
        assert_eq!((config.mount.dirty_bytes.0, config.mount.threads), (1 << 20, 9));
        assert_eq!(origins["mount.dirty_bytes"], Origin::Environment);
        assert_eq!(origins["mount.threads"], Origin::File);
        assert_eq!(origins["log.level"], Origin::Default);
    }

    #[test]
    fn an_unknown_key_is_an_error_with_a_hint() {
        let error = load("[mount]\ndirty_byte = 5\n", None).unwrap_err().to_string();
        assert!(error.contains("did you mean `dirty_bytes`?"), "{error}");
    }

    #[test]
    fn a_backend_in_memory_is_refused() {
        let text = "[[backends]]\nid = \"m\"\nurl = \"memory:m\"\n";
        let error = load(text, None).unwrap_err().to_string();
        assert!(error.contains("does not persist data"), "{error}");
    }

    #[test]
    fn edits_keep_comments() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(Config::path(dir.path()), TEMPLATE).unwrap();
        let spec = BackendSpec::parse("/mnt/b", &[]).unwrap();
        Config::set_backends(dir.path(), std::slice::from_ref(&spec)).unwrap();
        Config::set_policy(dir.path(), &"min=1,target=1".parse().unwrap()).unwrap();
        let text = std::fs::read_to_string(Config::path(dir.path())).unwrap();
        assert!(text.contains("# Threads that read the kernel's requests."));
        let config = Config::load_with(dir.path(), &|_| None).unwrap().0;
        assert_eq!((config.backends.clone(), config.policy().min), (vec![spec], 1));
    }
}
