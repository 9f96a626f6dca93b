//! Loads and validates `cairn.toml`, with environment variables overriding the file.
//!
//! The file is parsed into a TOML table, its values are normalized, and the `CAIRN_` variables are
//! applied on top. The table is then decoded and checked section by section. The [`Origin`] of each
//! value is kept, so that an error points to the line or the variable that caused it.
//!
//! The public [`Config`] cannot gain fields without breaking programs that construct one. The
//! sections that it lacks are in [`Settings`], which wraps it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use cairnfs_archive::backup::schedule::ScheduleSpec;
use cairnfs_base::types::ByteSize;
use cairnfs_replication::{Policy, check_definition};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::access::{self, AccessConfig};
use super::backups::sections::{BACKUP, BackupConfig, RESTORE_POINTS, RestorePointsConfig};
use super::backups::targets::{self, BackupTarget};
use super::commit;
use super::commit::CommitConfig;
use super::error::{ConfigError, InvalidSetting};
use super::hooks::HookConfig;
use super::keys::KEYS;
use super::local_role::{LEAST_CACHE, LocalRole};
use super::memory::MemoryPlan;
use super::normalize::normalize;
use super::sections::Config;
use super::source::{Source, decode};

/// Maximum number of schedules, each of which can occupy a thread.
pub const MAX_SCHEDULES: usize = 64;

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

/// Validated settings, with the origin of each value.
pub(super) struct LoadedSettings {
    pub settings: Settings,
    pub origins: Origins,
}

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
        let LoadedSettings { settings, mut origins } = Self::load_settings(volume, environment)?;
        // Callers look up each key in the `Config`, so drop the sections that it does not have.
        origins.retain(|key, _| {
            let section = key.split('.').next().unwrap_or_default();
            !matches!(section, commit::SECTION | RESTORE_POINTS | BACKUP | access::SECTION)
        });
        Ok((settings.config, origins))
    }

    pub(super) fn load_settings(
        volume: &Path,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<LoadedSettings, ConfigError> {
        let path = Self::path(volume);
        let text = match std::fs::read(&path) {
            Ok(bytes) => decode(&path, &bytes)?,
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
    ) -> Result<LoadedSettings, ConfigError> {
        Self::from_source(&Source::parse(path, text)?, environment)
    }

    /// Like [`Self::parse`], for text that is known to be valid TOML.
    pub(super) fn from_source(
        source: &Source<'_>,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<LoadedSettings, ConfigError> {
        let decode_error = |e: toml::de::Error| source.error(&[], e.message());
        let mut table: toml::Table = toml::from_str(source.text()).map_err(decode_error)?;
        normalize(&mut table, source)?;

        let origins = apply_environment(&mut table, environment)?;
        let invalid = |error: InvalidSetting| locate_error(error, &origins, source);

        let commit: CommitConfig =
            take_section(&mut table, commit::SECTION).map_err(decode_error)?;
        let restore_points = take_section(&mut table, RESTORE_POINTS).map_err(decode_error)?;
        let backup: BackupConfig = take_section(&mut table, BACKUP).map_err(decode_error)?;
        backup.check().map_err(invalid)?;
        let access: AccessConfig =
            take_section(&mut table, access::SECTION).map_err(decode_error)?;
        access.check().map_err(invalid)?;
        let schedules = parse_schedules(&mut table, source)?;
        let check_target =
            |target: &BackupTarget| target.check().map_err(|error| error.to_string());
        let backup_targets = parse_entries(&mut table, targets::SECTION, source, check_target)?;
        commit.check().map_err(invalid)?;

        let hooks = parse_entries(&mut table, "hooks", source, HookConfig::check)?;
        let config = Self { hooks, ..table.try_into().map_err(decode_error)? };
        let policy = config.volume.policy.parse::<Policy>().map_err(|e| {
            invalid(InvalidSetting::new("volume.policy", format!("volume.policy: {e}")))
        })?;
        for (name, text) in &config.policies {
            check_definition(&policy, name, text).map_err(|e| {
                source.error(&["policies", name], format!("[policies] {name}: {e}"))
            })?;
        }

        config.check_values().map_err(invalid)?;
        let settings =
            Settings { config, commit, restore_points, backup, access, schedules, backup_targets };
        Ok(LoadedSettings { settings, origins })
    }

    /// Checks the values that have the right type, but may be out of range or conflict with others.
    fn check_values(&self) -> Result<(), InvalidSetting> {
        MemoryPlan::checked(self)?;

        let size = self.store.cache_bytes;
        let minimum = ByteSize(LEAST_CACHE);
        if self.store.role == LocalRole::Cache && size < minimum {
            let reason = format!("store.cache_bytes = {size}: must be at least {minimum}");
            return Err(InvalidSetting::new("store.cache_bytes", reason));
        }

        self.replication.check_ranges()?;
        self.capacity
            .ceiling()
            .map_err(|reason| InvalidSetting::new("capacity.cost_ceiling", reason))?;
        self.http.check()
    }

    /// Returns the configured volume policy.
    #[must_use]
    pub fn policy(&self) -> Policy {
        // `load` has already validated it.
        self.volume.policy.parse().unwrap_or_default()
    }
}

/// Attributes an error to the line or the variable of the first of its settings that the user has
/// set.
fn locate_error(error: InvalidSetting, origins: &Origins, source: &Source<'_>) -> ConfigError {
    let InvalidSetting { keys, reason } = error;
    debug_assert!(keys.iter().all(|key| origins.contains_key(key)), "a check names an unknown key");

    for key in KEYS.iter().filter(|key| keys.contains(&key.full_name())) {
        match origins.get(&key.full_name()) {
            Some(Origin::File) => return source.error(&[key.section, key.name], reason),
            Some(Origin::Environment) => {
                return ConfigError::Environment { name: key.variable(), reason };
            }
            Some(Origin::Default) | None => {}
        }
    }
    source.error(&[], reason)
}

/// Overrides the values in `table` with those of environment variables, and returns each origin.
fn apply_environment(
    table: &mut toml::Table,
    environment: &dyn Fn(&str) -> Option<String>,
) -> Result<Origins, ConfigError> {
    let mut origins = Origins::new();
    for key in KEYS {
        let name = key.variable();
        let origin = if let Some(text) = environment(&name) {
            let value = key.kind.parse(&text);
            let value =
                value.map_err(|reason| ConfigError::Environment { name, reason: reason.into() })?;
            let section = table.entry(key.section).or_insert_with(|| toml::Table::new().into());
            if let Some(section) = section.as_table_mut() {
                section.insert(key.name.to_owned(), value);
            }
            Origin::Environment
        } else if table.get(key.section).and_then(|keys| keys.get(key.name)).is_some() {
            Origin::File
        } else {
            Origin::Default
        };
        origins.insert(key.full_name(), origin);
    }

    Ok(origins)
}

/// Takes a section that is not a field of [`Config`] out of `table`.
fn take_section<T: DeserializeOwned + Default>(
    table: &mut toml::Table,
    section: &str,
) -> Result<T, toml::de::Error> {
    table.remove(section).map_or_else(|| Ok(T::default()), toml::Value::try_into)
}

/// Takes the `[[schedules]]` out of `table`, and checks their number, names and values.
fn parse_schedules(
    table: &mut toml::Table,
    source: &Source<'_>,
) -> Result<Vec<ScheduleSpec>, ConfigError> {
    let schedules: Vec<ScheduleSpec> = parse_entries(table, "schedules", source, |_| Ok(()))?;
    for (index, spec) in schedules.iter().enumerate() {
        let fail = |key: &str, reason: String| {
            source
                .error(&["schedules", &index.to_string(), key], format!("[[schedules]]: {reason}"))
        };

        if index >= MAX_SCHEDULES {
            return Err(fail("", format!("a volume can have at most {MAX_SCHEDULES} schedules")));
        }
        if schedules[..index].iter().any(|earlier| earlier.name == spec.name) {
            return Err(fail("name", format!("name: two schedules are called `{}`", spec.name)));
        }
        spec.check().map_err(|error| fail(error.key, error.to_string()))?;
    }

    Ok(schedules)
}

/// Takes the `[[section]]` entries out of `table` and decodes each, so that an error has its line.
fn parse_entries<T: DeserializeOwned>(
    table: &mut toml::Table,
    section: &str,
    source: &Source<'_>,
    check: impl Fn(&T) -> Result<(), String>,
) -> Result<Vec<T>, ConfigError> {
    let Some(toml::Value::Array(entries)) = table.remove(section) else { return Ok(Vec::new()) };
    let mut parsed = Vec::new();
    for (index, entry) in entries.into_iter().enumerate() {
        let fail = |key: &str, reason: String| {
            source.error(&[section, &index.to_string(), key], format!("[[{section}]]: {reason}"))
        };
        let entry: T = entry.try_into().map_err(|error| {
            let (key, reason) = explain_entry_error(&error);
            fail(&key, reason)
        })?;

        check(&entry).map_err(|reason| fail("", reason))?;
        parsed.push(entry);
    }
    Ok(parsed)
}

/// Returns the key that a deserialization error concerns, and the message for the user.
///
/// The error names the key only in its text, which ends with "in `KEY`" for a bad value, and quotes
/// an unknown key first.
fn explain_entry_error(error: &toml::de::Error) -> (String, String) {
    let text = error.to_string();
    let cause = error.message();
    if let Some(key) =
        text.rsplit_once("\nin `").and_then(|(_, rest)| rest.split(['`', '.']).next())
    {
        return (key.to_owned(), format!("{key}: {cause}"));
    }

    let first_quoted = cause.split('`').nth(1).unwrap_or_default();
    (first_quoted.to_owned(), cause.replace(" field `", " key `"))
}

/// Every section of `cairn.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Settings {
    #[serde(flatten)]
    pub config: Config,
    pub commit: CommitConfig,
    pub restore_points: RestorePointsConfig,
    pub backup: BackupConfig,
    pub access: AccessConfig,
    #[serde(skip)]
    pub schedules: Vec<ScheduleSpec>,
    #[serde(skip)]
    pub backup_targets: Vec<BackupTarget>,
}

/// Gives direct access to the sections that are fields of [`Config`].
impl std::ops::Deref for Settings {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.config
    }
}

impl Settings {
    /// Like [`Config::load`], but includes the sections that it lacks.
    pub fn load(volume: &Path) -> Result<Self, ConfigError> {
        let (settings, _) = Self::load_with_origins(volume)?;
        Ok(settings)
    }

    pub fn load_with_origins(volume: &Path) -> Result<(Self, Origins), ConfigError> {
        let loaded = Config::load_settings(volume, &|name| std::env::var(name).ok())?;
        Ok((loaded.settings, loaded.origins))
    }

    /// Loads the file alone, without the overrides of the environment.
    pub(crate) fn load_file(volume: &Path) -> Result<Self, ConfigError> {
        let empty_environment = |_: &str| None;
        Ok(Config::load_settings(volume, &empty_environment)?.settings)
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_backends::BackendSpec;

    use super::*;
    use crate::config::TEMPLATE;

    fn load(
        text: &str,
        variable: Option<(&str, &str)>,
    ) -> Result<(Config, BTreeMap<String, Origin>), ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(Config::path(dir.path()), text).unwrap();
        Config::load_with(dir.path(), &|name| {
            variable.filter(|(n, _)| *n == name).map(|(_, v)| v.to_owned())
        })
    }

    #[test]
    fn template_matches_defaults() {
        assert_eq!(load(TEMPLATE, None).unwrap().0, Config::default());
    }

    #[test]
    fn environment_overrides_file() {
        let variable = Some(("CAIRN_MOUNT_DIRTY_BYTES", "1MiB"));
        let (config, origins) = load("[mount]\ndirty_bytes = 5\nthreads = 9\n", variable).unwrap();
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
