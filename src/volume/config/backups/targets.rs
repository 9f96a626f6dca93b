//! `[[backup_targets]]`: the targets that a volume has made backups to, so that no later command
//! needs their addresses or keys.
//!
//! An entry has public keys, and the paths of the files that hold secrets, but never a secret.

use std::path::Path;

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::backup::schedule::{InvalidKey, ScheduleSpec, ScheduleTask, check_plain_name};
use cairnfs_base::types::error::{Error, Result, failed, usage};
use cairnfs_base::types::printable;
use serde::{Deserialize, Serialize};

use crate::config::load::Settings;
use crate::config::sections::Config;

pub(in crate::config) const SECTION: &str = "backup_targets";
pub const MAX_BACKUP_TARGETS: usize = 64;
/// The length at which each half of a generated name is cut.
const MAX_NAME_PART_CHARS: usize = 28;

/// A target, with the references to its keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupTarget {
    pub name: String,
    /// An absolute path or a backend URL, with its settings.
    pub url: String,
    /// Whether its backups are encrypted, even if no key is known.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypted: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub encrypt_to: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase_file: Option<String>,
}

/// Returns the last two components of an address, as in `usb-backups`. One component alone could be
/// mistaken for a relative path.
fn name_of(location: &Location) -> String {
    let text = location.to_string();
    let mut words = Vec::new();
    for component in text.rsplit('/') {
        let plain = component.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let word = plain.filter(|piece| !piece.is_empty()).collect::<Vec<_>>().join("-");
        if !word.is_empty() && words.len() < 2 {
            words.insert(0, word.chars().take(MAX_NAME_PART_CHARS).collect::<String>());
        }
    }
    if words.len() < 2 {
        words.push("target".to_owned());
    }
    words.join("-")
}

impl BackupTarget {
    /// Returns an entry without keys, whose name none of `others` has.
    fn new(location: &Location, others: &[Self]) -> Self {
        let base = name_of(location);
        let numbered = (2..=others.len() + 1).map(|number| format!("{base}-{number}"));
        let mut names = std::iter::once(base.clone()).chain(numbered);
        let name = names.find(|name| others.iter().all(|other| other.name != *name));

        let url = match location {
            Location::Backend(url) => Some(url.clone()),
            Location::Directory(path) => (path.to_str().map(str::to_owned))
                .or_else(|| url::Url::from_file_path(path).ok().map(String::from)),
        };
        Self { name: name.unwrap_or_default(), url: url.unwrap_or_default(), ..Self::default() }
    }

    pub fn location(&self) -> Result<Location, InvalidKey> {
        if !self.url.starts_with('/') && !self.url.contains("://") {
            return Err(InvalidKey::new("url", "use an absolute path or a backend URL"));
        }
        Location::parse(&self.url).map_err(|error| InvalidKey::new("url", Error::from(error)))
    }

    pub fn is_at(&self, location: &Location) -> bool {
        self.location().is_ok_and(|own| own.is_same_target(location))
    }

    pub fn check(&self) -> Result<(), InvalidKey> {
        check_plain_name(&self.name)?;
        self.location()?;
        if self.encrypt_to.iter().any(|key| !key.starts_with("age1")) {
            return Err(InvalidKey::new("encrypt_to", "expected an age public key (age1…)"));
        }
        for (key, file) in
            [("identity", &self.identity), ("passphrase_file", &self.passphrase_file)]
        {
            if file.as_ref().is_some_and(|file| !Path::new(file).is_absolute()) {
                return Err(InvalidKey::new(key, "use the absolute path of a file"));
            }
        }
        Ok(())
    }

    /// Reads the keys that the entry refers to.
    pub fn credentials(&self) -> Result<Credentials> {
        let identity = self.identity.as_ref().map(Path::new);
        let passphrase_file = self.passphrase_file.as_ref().map(Path::new);
        Credentials::read(&self.encrypt_to, identity, passphrase_file).map_err(|error| {
            let option = if identity.is_some() {
                "--remember-identity --identity"
            } else {
                "--passphrase-file"
            };
            let hint =
                format!("give it once with `cairn backup ls --from {} {option} FILE`", self.name);
            usage(format!("the key of backup target {} is missing: {error}", self.name))
                .with_hint(hint)
        })
    }

    /// Gives a schedule of this target the keys that it does not name itself.
    pub fn lend_keys(&self, spec: &mut ScheduleSpec) {
        if spec.accepts_plaintext() || spec.passphrase_file.is_some() {
            return;
        }
        if !spec.has_keys() && self.passphrase_file.is_some() {
            spec.passphrase_file.clone_from(&self.passphrase_file);
            return;
        }

        spec.identity = spec.identity.take().or_else(|| self.identity.clone());
        if spec.encrypt_to.is_empty() {
            spec.encrypt_to.clone_from(&self.encrypt_to);
        }
    }

    /// Takes the keys that the entry lacks from a schedule of this target.
    fn borrow_keys(&mut self, spec: &ScheduleSpec) {
        let has_age_keys = self.identity.is_some() || !self.encrypt_to.is_empty();
        if !has_age_keys && self.passphrase_file.is_none() {
            self.passphrase_file.clone_from(&spec.passphrase_file);
        }
        if self.passphrase_file.is_none() {
            self.identity = self.identity.take().or_else(|| spec.identity.clone());
            if self.encrypt_to.len() < spec.encrypt_to.len() {
                self.encrypt_to.clone_from(&spec.encrypt_to);
            }
        }
        self.encrypted |= spec.has_keys();
    }
}

/// The targets of a volume: those that it remembers, and those of its schedules.
pub struct BackupTargets(pub Vec<BackupTarget>);

impl BackupTargets {
    pub fn of(settings: &Settings) -> Self {
        let mut targets = settings.backup_targets.clone();
        for spec in &settings.schedules {
            let Ok(location) = spec.location() else { continue };
            if !targets.iter().any(|target| target.is_at(&location)) {
                let url = spec.target.as_deref().unwrap_or_default().trim().to_owned();
                targets.push(BackupTarget { url, ..BackupTarget::new(&location, &targets) });
            }
            for target in targets.iter_mut().filter(|target| target.is_at(&location)) {
                target.borrow_keys(spec);
            }
        }
        Self(targets)
    }

    /// Reads those of the volume in `dir`.
    pub fn load(dir: &Path) -> Result<Self> {
        Ok(Self::of(&Settings::load(dir).map_err(usage)?))
    }

    pub fn at(&self, location: &Location) -> Option<&BackupTarget> {
        self.0.iter().find(|target| target.is_at(location))
    }

    pub fn named(&self, name: &str) -> Option<&BackupTarget> {
        self.0.iter().find(|target| target.name == name.trim())
    }

    /// Returns the only target. `option` is the one with which the user names another.
    pub fn only(&self, option: &str) -> Result<&BackupTarget> {
        match self.0.as_slice() {
            [only] => Ok(only),
            [] => Err(usage("the volume has no backup target yet")
                .with_hint(format!("name a directory or a backend URL with {option}"))),
            several => {
                let describe = |target: &BackupTarget| {
                    let location = target.location().map(|location| location.to_string());
                    format!("\n  {option} {}  ({})", target.name, location.unwrap_or_default())
                };
                let choices: String = several.iter().map(describe).collect();
                Err(usage("the volume has several backup targets")
                    .with_hint(format!("name one:{choices}")))
            }
        }
    }

    /// Gives each verification and drill the keys of its target.
    pub fn lend_keys_to_readers(&self, schedules: &mut [ScheduleSpec]) {
        for spec in schedules.iter_mut().filter(|spec| spec.task != ScheduleTask::Backup) {
            if let Some(target) = spec.location().ok().and_then(|location| self.at(&location)) {
                target.lend_keys(spec);
            }
        }
    }

    /// Fails unless the target at `location` may be called `name`.
    pub fn check_name(&self, name: &str, location: &Location) -> Result<()> {
        check_plain_name(name)?;
        match self.named(name) {
            Some(other) if !other.is_at(location) => {
                Err(usage(format!("another backup target is called {}", printable(name))))
            }
            _ => Ok(()),
        }
    }

    /// Makes the volume in `dir` remember a target, with the `change` to its entry. Returns the
    /// entry if it is new or different. The schedules of the target follow a key file that moves.
    pub fn remember(
        dir: &Path,
        location: &Location,
        change: impl FnOnce(&mut BackupTarget),
    ) -> Result<Option<BackupTarget>> {
        let settings = Settings::load(dir).map_err(usage)?;
        let known = Self::of(&settings);
        let stored = settings.backup_targets.iter().find(|target| target.is_at(location));
        let mut target = match (stored, known.at(location)) {
            (Some(stored), _) => stored.clone(),
            _ if settings.backup_targets.len() >= MAX_BACKUP_TARGETS => {
                return Err(usage(format!(
                    "a volume remembers at most {MAX_BACKUP_TARGETS} targets"
                )));
            }
            // A private key that a schedule names is not remembered beyond that schedule.
            (None, Some(scheduled)) => BackupTarget { identity: None, ..scheduled.clone() },
            (None, None) => BackupTarget::new(location, &known.0),
        };

        let before = target.clone();
        change(&mut target);
        if stored == Some(&target) {
            return Ok(None);
        }
        target.check()?;
        known.check_name(&target.name, location)?;
        let stored_name = stored.map_or(&target.name, |stored| &stored.name);
        Config::set_entry(dir, SECTION, stored_name, Some(&target)).map_err(failed)?;

        for spec in &settings.schedules {
            if spec.location().is_ok_and(|own| own.is_same_target(location)) {
                follow_key_files(dir, spec, &before, &target)?;
            }
        }
        Ok(Some(target))
    }

    /// Adds an entry that a recovery has brought back, unless the volume remembers that target.
    pub(crate) fn restore(dir: &Path, target: &BackupTarget) -> Result<()> {
        target.check()?;
        let location = target.location()?;
        let remembered = Settings::load(dir).map_err(usage)?.backup_targets;
        if remembered.iter().any(|stored| stored.is_at(&location)) {
            return Ok(());
        }
        Self::remember(dir, &location, |entry| entry.clone_from(target)).map(drop)
    }

    /// Makes the volume in `dir` forget a target. Returns whether it has remembered it.
    pub fn forget(dir: &Path, location: &Location) -> Result<bool> {
        let remembered = Settings::load(dir).map_err(usage)?.backup_targets;
        let Some(target) = remembered.iter().find(|target| target.is_at(location)) else {
            return Ok(false);
        };
        Config::set_entry(dir, SECTION, &target.name, None::<&BackupTarget>).map_err(failed)?;
        Ok(true)
    }
}

/// Points a schedule to the key files that its target has been given in the change from `before` to
/// `after`, if it names one of that kind.
fn follow_key_files(
    dir: &Path,
    spec: &ScheduleSpec,
    before: &BackupTarget,
    after: &BackupTarget,
) -> Result<()> {
    let follow = |own: &mut Option<String>, old: &Option<String>, new: &Option<String>| {
        // Another file that still exists may be that of another disk at the same path.
        let is_outdated = own == old || own.as_ref().is_some_and(|file| !Path::new(file).exists());
        if own.is_some() && is_outdated && new.is_some() && new != old {
            own.clone_from(new);
        }
    };

    let mut changed = spec.clone();
    follow(&mut changed.identity, &before.identity, &after.identity);
    follow(&mut changed.passphrase_file, &before.passphrase_file, &after.passphrase_file);
    if changed == *spec {
        return Ok(());
    }
    Config::set_schedule(dir, &spec.name, Some(&changed)).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_are_valid_and_distinct() {
        let mut targets = Vec::new();
        for (address, name) in [
            ("/mnt/usb/backups", "usb-backups"),
            ("/media/usb/backups/", "usb-backups-2"),
            ("/media/My Passport/Föto's", "My-Passport-F-to-s"),
            ("/backups", "backups-target"),
            ("/", "target"),
        ] {
            let target = BackupTarget::new(&Location::Directory(address.into()), &targets);
            assert_eq!(target.name, name);
            target.check().unwrap();
            targets.push(target);
        }
    }
}
