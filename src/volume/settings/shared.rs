//! The settings, schedules, hooks and API tokens that the nodes of a cluster share.
//!
//! Each is a last-writer-wins *register*: a value with a version, of which the highest wins. A node
//! synchronizes them in three steps:
//!
//! 1. [`SharedSettings::scan`] finds the node's own changes by comparing its files with their last
//!    known state. A command and an edit by hand are therefore alike, and neither needs a leader.
//! 2. [`SharedSettings::merge`] takes the newer registers of the other nodes.
//! 3. [`SharedSettings::apply`] writes their values into the node's files.

use std::collections::BTreeMap;
use std::path::Path;

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::schedule::ScheduleSpec;
use cairnfs_base::runtime::{if_exists, replace_file};
use cairnfs_base::types::error::{Error, Result, failed};
use cairnfs_base::types::{Timestamp, cid};
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::tokens::TokenFile;
use crate::config::{Config, HookConfig, MAX_SCHEDULES, Settings};

const FILE: &str = "cluster/settings.json";
const FILE_MODE: u32 = 0o600;
/// The sections of `cairn.toml` that are shared. The others describe the machine, or are stored
/// with the volume's checkpoints.
const SECTIONS: [&str; 6] =
    ["commit", "restore_points", "checkpoint", "replication", "events", "capacity"];
/// The one key in those sections that describes the machine, and is not shared.
const MACHINE_KEY: &str = "capacity.local_alarm_bytes";
/// The number of deletions that are remembered for nodes that are down.
const MAX_DELETIONS: usize = 4096;

/// One shared value, with the version and the node of its last change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Register {
    /// The time of the change in milliseconds since 1970, raised above every version that its node
    /// had seen.
    version: u64,
    node: String,
    /// Null after a deletion, and for a setting's default.
    pub(super) value: Value,
}

impl Register {
    pub(super) fn supersedes(&self, other: &Self) -> bool {
        (self.version, &self.node) > (other.version, &other.node)
    }
}

/// Registers by their key: `setting/KEY`, `schedule/NAME`, `hook/DIGEST` or `token/DIGEST`.
pub type Registers = BTreeMap<String, Register>;

/// This node's copy of the shared settings, stored in `cluster/settings.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSettings {
    registers: Registers,
    /// The values in this node's files when they were last read. `None` before the first time.
    local: Option<BTreeMap<String, Value>>,
}

/// Returns whether the nodes share a schedule. They do unless its target is a directory, because
/// the same path on another machine would be another disk.
pub fn is_shared(spec: &ScheduleSpec) -> bool {
    !matches!(spec.location(), Ok(Location::Directory(_)))
}

fn hook_digest(hook: &HookConfig) -> String {
    cid::of_raw(json!(hook).to_string().as_bytes()).to_string()
}

/// Returns the values of the shared keys of `cairn.toml`.
fn shared_config_values(settings: &Settings) -> BTreeMap<String, Value> {
    let sections = json!(settings);
    let mut values = BTreeMap::new();
    for section in SECTIONS {
        let keys = sections[section].as_object().into_iter().flatten();
        values.extend(keys.map(|(key, value)| (format!("{section}.{key}"), value.clone())));
    }
    values.remove(MACHINE_KEY);
    values
}

/// Returns the shared values in this node's files, by register key. Defaults are left out.
fn read_files(dir: &Path) -> Result<BTreeMap<String, Value>> {
    let settings = Settings::load_file(dir).map_err(failed)?;
    if settings.config.backends.is_empty() {
        // An editor is probably replacing the file. Its empty state must not count as deletions.
        return Err(failed("cairn.toml lists no backend"));
    }

    let defaults = shared_config_values(&Settings::default());
    let changed = shared_config_values(&settings)
        .into_iter()
        .filter(|(key, value)| defaults.get(key) != Some(value));
    let mut values: BTreeMap<_, _> =
        changed.map(|(key, value)| (format!("setting/{key}"), value)).collect();

    for spec in settings.schedules.iter().filter(|spec| is_shared(spec)) {
        values.insert(format!("schedule/{}", spec.name), json!(spec));
    }
    for hook in &settings.config.hooks {
        values.insert(format!("hook/{}", hook_digest(hook)), json!(hook));
    }
    for token in TokenFile::new(dir).all()? {
        values.insert(format!("token/{}", token.sha256), json!(token));
    }
    Ok(values)
}

/// Parses the value of a register. Null gives `None`.
fn parse<T: DeserializeOwned>(value: &Value) -> Result<Option<T>> {
    Option::deserialize(value).map_err(failed)
}

/// Changes a value of `cairn.toml`, in the file and in the running volume.
pub type SetValue<'s> = &'s dyn Fn(&str, String) -> Result<()>;

/// Writes the value of one register into the file that it belongs in.
fn write_register(dir: &Path, key: &str, value: &Value, set: SetValue<'_>) -> Result<()> {
    let settings = Settings::load_file(dir).map_err(failed)?;

    match key.split_once('/').ok_or_else(unknown_key)? {
        ("setting", name) => {
            let default =
                shared_config_values(&Settings::default()).remove(name).ok_or_else(unknown_key)?;
            let value = if value.is_null() { &default } else { value };
            set(name, value.as_str().map_or_else(|| value.to_string(), str::to_owned))
        }
        ("schedule", name) => write_schedule(dir, &settings, name, value),
        ("hook", digest) => write_hook(dir, &settings, digest, value),
        ("token", digest) => TokenFile::new(dir).set(digest, parse(value)?),
        _ => Err(unknown_key()),
    }
}

/// Adds, replaces or, for a null value, removes a shared schedule.
fn write_schedule(dir: &Path, settings: &Settings, name: &str, value: &Value) -> Result<()> {
    let spec = parse::<ScheduleSpec>(value)?;
    spec.iter().try_for_each(ScheduleSpec::check)?;
    match settings.schedules.iter().find(|own| own.name == name) {
        Some(own) if !is_shared(own) => Err(failed("a local schedule has this name")),
        None if settings.schedules.len() >= MAX_SCHEDULES => {
            Err(failed("there are too many schedules"))
        }
        _ => Config::set_schedule(dir, name, spec.as_ref()).map_err(failed),
    }
}

/// Adds or, for a null value, removes the hook with this digest.
fn write_hook(dir: &Path, settings: &Settings, digest: &str, value: &Value) -> Result<()> {
    let index = settings.config.hooks.iter().position(|own| hook_digest(own) == digest);
    match (parse::<HookConfig>(value)?, index) {
        (Some(hook), None) if hook_digest(&hook) != digest => Err(unknown_key()),
        (Some(hook), None) => {
            hook.check().map_err(failed)?;
            Config::add_hook(dir, &hook).map_err(failed)
        }
        (None, Some(index)) => Config::remove_hook(dir, index).map_err(failed),
        _ => Ok(()),
    }
}

fn unknown_key() -> Error {
    failed("this release does not know it")
}

impl SharedSettings {
    /// Returns the lock to hold while these settings or the unconfirmed ones are changed.
    pub fn lock() -> MutexGuard<'static, ()> {
        static FILES: Mutex<()> = Mutex::new(());
        FILES.lock()
    }

    pub fn load(dir: &Path) -> Result<Self> {
        let Some(json) = if_exists(std::fs::read(dir.join(FILE)))? else {
            return Ok(Self::default());
        };
        serde_json::from_slice(&json)
            .map_err(|error| failed(format!("{FILE} is damaged ({error}); delete it")))
    }

    pub fn store(&self, dir: &Path) -> Result<()> {
        replace_file(&dir.join(FILE), json!(self).to_string().as_bytes(), FILE_MODE).map_err(failed)
    }

    pub fn into_registers(self) -> Registers {
        self.registers
    }

    /// Updates the registers whose values in this node's files have changed since the last scan.
    ///
    /// The first scan finds the values with which the node joins the cluster. Those lose against
    /// every later change. Among them, a node with the role `master` wins against a `worker`.
    pub fn scan(&mut self, dir: &Path, node: &str, is_master: bool, now: Timestamp) -> Result<()> {
        let files = read_files(dir)?;
        let newest = self.registers.values().map(|register| register.version).max().unwrap_or(0);
        let now_ms =
            now.seconds.max(0).cast_unsigned() * 1000 + u64::from(now.nanoseconds / 1_000_000);
        let version = if self.local.is_some() {
            now_ms.max(newest.saturating_add(1))
        } else {
            // This is the first scan: version 1 for a master, and 0 for a worker.
            is_master.into()
        };

        let before = self.local.take().unwrap_or_default();
        let keys = before.keys().chain(files.keys());
        for key in keys.filter(|key| before.get(*key) != files.get(*key)) {
            let value = files.get(key).cloned().unwrap_or_default();
            self.registers.insert(key.clone(), Register { version, node: node.to_owned(), value });
        }
        self.local = Some(files);
        Ok(())
    }

    /// Returns whether merging a register would change its value.
    pub(super) fn would_change(&self, key: &str, new: &Register) -> bool {
        self.registers.get(key).is_none_or(|own| new.supersedes(own) && new.value != own.value)
    }

    /// Takes each register that supersedes this node's, and forgets the oldest deletions beyond
    /// [`MAX_DELETIONS`].
    pub fn merge(&mut self, theirs: Registers) {
        for (key, new) in theirs {
            if self.registers.get(&key).is_none_or(|own| new.supersedes(own)) {
                self.registers.insert(key, new);
            }
        }

        let deletions = self.registers.values().filter(|register| register.value.is_null());
        let mut versions: Vec<u64> = deletions.map(|register| register.version).collect();
        versions.sort_unstable();
        // `expired` is the version of the newest deletion beyond the limit.
        if let Some(expired) = versions.iter().nth_back(MAX_DELETIONS) {
            self.registers
                .retain(|_, register| !register.value.is_null() || register.version > *expired);
        }
    }

    /// Writes the other nodes' changes into this node's files, after a [`Self::scan`]. One that
    /// fails does not stop the others, and is tried again by the next call.
    pub fn apply(&mut self, dir: &Path, set: SetValue<'_>) -> Result<()> {
        let local = self.local.get_or_insert_default();
        let mut result = Ok(());
        for (key, Register { value, .. }) in &self.registers {
            if local.get(key).unwrap_or(&Value::Null) == value {
                continue;
            }
            match write_register(dir, key, value, set) {
                Ok(()) if value.is_null() => {
                    local.remove(key);
                }
                Ok(()) => {
                    local.insert(key.clone(), value.clone());
                }
                Err(error) => result = Err(error.after(key)),
            }
        }

        result
    }
}
