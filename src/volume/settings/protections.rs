//! Carries a volume's *protections*, which are its backup targets, schedules, hooks and API tokens,
//! through its backends to a recovery.
//!
//! They run programs, send data and grant access. So a recovery enables them only if they were
//! authenticated. It keeps the others in `disabled.json`, until the owner confirms them.

use std::io::ErrorKind;
use std::path::Path;

use cairnfs_archive::backup::schedule::ScheduleSpec;
use cairnfs_base::runtime::{if_exists, replace_file};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{counted, printable};
use serde::{Deserialize, Serialize};
use url::Url;

use super::tokens::{Token, TokenFile};
use crate::config::{BackupTarget, BackupTargets, Config, HookConfig, MAX_SCHEDULES, Settings};
use crate::workers::hooks::hook_name;

const DISABLED_FILE: &str = "disabled.json";
const FILE_MODE: u32 = 0o600;

/// A set of backup targets, schedules, hooks and API tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Protections {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<BackupTarget>,
    pub schedules: Vec<ScheduleSpec>,
    pub hooks: Vec<HookConfig>,
    pub tokens: Vec<Token>,
    /// Descriptions of the protections that were left out, and must be set up again.
    pub omitted: Vec<String>,
}

fn describe_hook(hook: &HookConfig) -> String {
    let alarms: Vec<&str> = hook.on.iter().map(|kind| kind.as_str()).collect();
    format!("hook ({}) on {}", hook_name(hook), alarms.join(", "))
}

/// Returns whether a hook has text that may be a secret, and not only a reference to one.
fn may_hold_secret(hook: &HookConfig) -> bool {
    // `env:NAME` and `file:/PATH` only refer to a secret.
    let is_literal = |text: &String| !text.starts_with("env:") && !text.starts_with("file:/");
    // A URL with only a scheme, a host and a port has no place for a token.
    let is_bare = |url: Url| url.as_str() == format!("{}/", url.origin().ascii_serialization());
    if hook.email().is_some() {
        return hook.password.as_ref().is_some_and(is_literal);
    }
    let has_secret_url = is_literal(&hook.webhook) && !Url::parse(&hook.webhook).is_ok_and(is_bare);
    // Any argument of a command may be a secret.
    hook.command.len() > 1
        || (hook.command.is_empty() && has_secret_url)
        || hook.headers.values().any(is_literal)
}

/// Fails with the reason if `spec` cannot be added to the `existing` schedules.
fn check_new_schedule(spec: &ScheduleSpec, existing: &[ScheduleSpec]) -> Result<(), String> {
    if existing.iter().any(|other| other.name == spec.name) {
        return Err("the name is in use".to_owned());
    }
    if existing.len() >= MAX_SCHEDULES {
        return Err("there are too many schedules".to_owned());
    }
    spec.check().map_err(|error| error.to_string())
}

impl Protections {
    /// Returns the protections that are in effect.
    pub(super) fn enabled(dir: &Path, settings: &Settings) -> Self {
        let mut omitted = Vec::new();
        let tokens = TokenFile::new(dir).all().unwrap_or_else(|_| {
            omitted.push("API tokens (their file could not be read)".to_owned());
            Vec::new()
        });
        let hooks = settings.config.hooks.clone();
        let targets = settings.backup_targets.clone();
        Self { targets, schedules: settings.schedules.clone(), hooks, tokens, omitted }
    }

    /// Returns the protections that await the owner's confirmation.
    pub fn disabled(dir: &Path) -> Result<Self> {
        let path = dir.join(DISABLED_FILE);
        let fail = |error: &dyn std::fmt::Display| failed(format!("{}: {error}", path.display()));
        match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(fail(&error)),
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| fail(&error)),
        }
    }

    /// Stores this set as the protections that await the owner's confirmation.
    pub fn store_disabled(&self, dir: &Path) -> Result<()> {
        let path = dir.join(DISABLED_FILE);
        let stored = if self.is_empty() {
            if_exists(std::fs::remove_file(&path)).map(drop)
        } else {
            replace_file(&path, &serde_json::to_vec_pretty(self).map_err(failed)?, FILE_MODE)
        };
        stored.map_err(|error| failed(format!("{}: {error}", path.display())))
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0 && self.omitted.is_empty()
    }

    /// Returns the number of protections, without the omitted ones.
    pub fn len(&self) -> usize {
        self.targets.len() + self.schedules.len() + self.hooks.len() + self.tokens.len()
    }

    pub fn append(&mut self, mut other: Self) {
        self.targets.append(&mut other.targets);
        self.schedules.append(&mut other.schedules);
        self.hooks.append(&mut other.hooks);
        self.tokens.append(&mut other.tokens);
        self.omitted.append(&mut other.omitted);
    }

    /// Leaves out the hooks that must not be stored in plaintext.
    pub(super) fn omit_secrets(&mut self) {
        for hook in self.hooks.extract_if(.., |hook| may_hold_secret(hook)) {
            let reason =
                "its arguments, URL or headers may be secret, and a backend is not encrypted";
            self.omitted.push(format!("{} ({reason})", describe_hook(&hook)));
        }
    }

    /// Returns a description of each protection, without secrets.
    pub fn names(&self) -> Vec<String> {
        let schedules = self
            .schedules
            .iter()
            .map(|spec| format!("schedule {} ({})", spec.name, spec.summary()));
        let tokens = self.tokens.iter().map(|token| format!("token {}", token.name));
        let targets = self.targets.iter().map(|target| format!("backup target {}", target.name));
        let hooks = self.hooks.iter().map(describe_hook);
        let names = targets.chain(schedules).chain(hooks).chain(tokens);
        names.map(|text| printable(&text)).collect()
    }

    /// Returns every setting of each protection, for the owner's review.
    pub fn details(&self) -> Vec<String> {
        fn line(kind: &str, item: &impl Serialize) -> String {
            let text = serde_json::to_string(item).unwrap_or_else(|error| error.to_string());
            format!("{kind} {}", printable(&text))
        }

        let schedules = self.schedules.iter().map(|spec| line("schedule", spec));
        let hooks = self.hooks.iter().map(|hook| line("hook", hook));
        let targets = self.targets.iter().map(|target| line("backup target", target));
        let tokens = self.tokens.iter().map(|token| line("token", token));
        targets.chain(schedules).chain(hooks).chain(tokens).collect()
    }

    /// Returns how many protections there are, in words, for each kind that has any.
    pub(super) fn counts(&self) -> Vec<String> {
        let mut counts = Vec::new();
        let mut add = |count: usize, singular: &str, plural: &str| {
            if count > 0 {
                counts.push(counted(count as u64, singular, plural));
            }
        };
        add(self.targets.len(), "backup target", "backup targets");
        add(self.schedules.len(), "schedule", "schedules");
        add(self.hooks.len(), "hook", "hooks");
        add(self.tokens.len(), "token", "tokens");
        counts
    }

    /// Returns the warning that the status shows while any protections are disabled.
    pub fn warning(dir: &Path) -> Option<String> {
        let disabled = match Self::disabled(dir) {
            Ok(disabled) => disabled,
            Err(failure) => return Some(failure.to_string()),
        };
        let counts = disabled.counts();
        let mut parts = Vec::new();
        if !counts.is_empty() {
            parts.push(format!("disabled since the recovery: {}", counts.join(", ")));
        }

        if !disabled.omitted.is_empty() {
            let count = counted(disabled.omitted.len() as u64, "hook or token", "hooks or tokens");
            parts.push(format!("not restored by the recovery: {count}"));
        }
        (!parts.is_empty()).then(|| format!("{}; run `cairn config confirm`", parts.join("; ")))
    }

    /// Adds these protections to the volume's settings, and keeps existing ones of the same name.
    ///
    /// Returns the set that was added. Its `omitted` describes each one that could not be, and why.
    pub fn enable(self, dir: &Path) -> Result<Self> {
        let mut settings = Settings::load(dir).map_err(failed)?;
        let mut added = Self { omitted: self.omitted, ..Self::default() };
        for target in self.targets {
            match BackupTargets::restore(dir, &target) {
                Ok(()) => added.targets.push(target),
                Err(error) => {
                    added.omitted.push(format!("backup target {} ({error})", target.name));
                }
            }
        }

        for spec in self.schedules {
            if let Err(reason) = check_new_schedule(&spec, &settings.schedules) {
                added.omitted.push(format!("schedule {} ({reason})", spec.name));
                continue;
            }

            Config::set_schedule(dir, &spec.name, Some(&spec)).map_err(failed)?;
            settings.schedules.push(spec.clone());
            added.schedules.push(spec);
        }

        for hook in self.hooks {
            if let Err(reason) = hook.check() {
                added.omitted.push(format!("{} ({reason})", describe_hook(&hook)));
            } else if !settings.config.hooks.contains(&hook) {
                Config::add_hook(dir, &hook).map_err(failed)?;
                settings.config.hooks.push(hook.clone());
                added.hooks.push(hook);
            }
        }

        let file = TokenFile::new(dir);
        for token in self.tokens {
            match file.add(token.clone()) {
                Ok(()) => added.tokens.push(token),
                Err(failure) => added.omitted.push(format!("token {} ({failure})", token.name)),
            }
        }
        Ok(added)
    }
}
