//! Remembers which backups of a volume are known to be damaged, for its status.
//!
//! The status must neither wake nor require a target's disk. So whatever uses a target passes its
//! [`Evidence`] to [`review`], which keeps one record per target in the volume's [`BackupLog`].
//! Where the evidence does not say which backups are whole, as after a repair, it checks them
//! again. That reads their directory trees, and of the file data only the damaged parts.

use std::path::{Path, PathBuf};

use cairnfs_archive::backup::browse::ListedBackups;
use cairnfs_archive::backup::check::{Verified, recheck};
use cairnfs_archive::backup::create::is_backup_of;
use cairnfs_archive::backup::error::BackupError;
use cairnfs_archive::backup::manifest::Problems;
use cairnfs_archive::backup::repository::Repository;
use cairnfs_archive::backup::{Location, Progress};
use cairnfs_archive::copy::directory::Restored;
use cairnfs_base::runtime::{Clock, SystemClock, if_exists};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::{Timestamp, VolumeId, cid, hex};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::protocol::operations::backup::BackupRecord;
use serde::{Deserialize, Serialize};

use super::log::BackupLog;

const RECORD_PREFIX: &str = "damage-";

/// What the last check of a target has found. Only a target that has had damage has a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DamageRecord {
    /// The target, without secrets.
    pub target: String,
    pub checked: Timestamp,
    /// The IDs of the volume's backups that cannot be restored in full.
    pub backups: Vec<String>,
    /// The damaged objects, which no backup need depend on. A read-only target cannot mark them.
    pub parts: Vec<String>,
    /// The damage markers that the target had. Any other one is damage that was found elsewhere.
    markers: Vec<String>,
}

/// What an operation has learnt about a target, or done to it.
#[derive(Clone, Copy)]
pub enum Evidence<'e> {
    Verified(&'e Verified),
    /// A restore or a drill has ended.
    Restored(&'e Restored),
    /// Damage was met, in backups that are not known.
    Damage,
    /// Backups or parts were removed.
    Removal,
    /// A backup was made. If it has written anything, that may have repaired older ones.
    Backup {
        has_written: bool,
    },
}

/// Returns one name for all the paths that lead to a target.
fn target_name(target: &Location) -> String {
    let Location::Directory(path) = target else { return target.to_string() };
    let real_path = path.canonicalize().unwrap_or_else(|_| path.components().collect());
    Location::Directory(real_path).to_string()
}

fn record_name(target: &Location) -> String {
    let digest = cid::sha256(target_name(target).as_bytes());
    format!("{RECORD_PREFIX}{}.json", hex(&digest[..16]))
}

fn paths_of(problems: &Problems) -> impl Iterator<Item = String> {
    problems.first.iter().map(|problem| problem.path.clone())
}

impl DamageRecord {
    /// Returns the record of one target of the volume in `dir`.
    pub fn of(dir: &Path, target: &Location) -> Option<Self> {
        BackupLog::of(dir).read_record(&record_name(target))
    }

    /// Returns the records of the targets that have damaged backups of the volume in `dir`.
    pub(crate) fn with_damaged_backups(dir: &Path) -> impl Iterator<Item = Self> + use<> {
        let records = BackupLog::of(dir).records::<Self>(RECORD_PREFIX);
        records.into_iter().map(|(_, record)| record).filter(|record| !record.backups.is_empty())
    }

    /// Flags those of the `listed` backups of `target` that the volume in `dir` knows to be damaged.
    pub fn flag_damaged(dir: &Path, target: &Location, listed: &mut ListedBackups) {
        let damaged = Self::of(dir, target).unwrap_or_default().backups;
        for backup in listed.backups.iter_mut().filter(|backup| damaged.contains(&backup.id)) {
            backup.has_damaged_files = true;
        }
    }

    /// Deletes the record of a target. Returns whether there was one.
    pub fn dismiss(dir: &Path, target: &Location) -> Result<bool> {
        let removed = if_exists(BackupLog::of(dir).remove(&record_name(target)))?;
        Ok(removed.is_some())
    }
}

/// A volume's view of one target.
struct Reviewer<'t> {
    target: &'t Repository,
    log: BackupLog,
    volume: VolumeId,
    earlier: Option<DamageRecord>,
}

impl Reviewer<'_> {
    fn store(&self, record: DamageRecord) -> Result<(), BackupError> {
        // The disk was unplugged meanwhile, which makes everything look lost.
        if !self.target.is_present()? {
            return Ok(());
        }

        let location = self.target.location();
        let record = DamageRecord {
            target: target_name(location),
            checked: SystemClock.now(),
            markers: self.target.damage_markers()?,
            ..record
        };
        self.log.write_record(&record_name(location), &record);
        Ok(())
    }

    /// Returns whether the target has a backup of this volume, or is known to have had one.
    fn is_concerned(&self) -> Result<bool, BackupError> {
        Ok(self.earlier.is_some()
            || self.target.heads()?.iter().any(|head| is_backup_of(&head.id, self.volume)))
    }

    /// Replaces the record by the result of a check that has read every part known to be damaged.
    fn store_check(&self, verified: &Verified) -> Result<(), BackupError> {
        // An object in an archive tier cannot be read, which proves nothing about it.
        if self.target.has_encountered_archived() {
            return self.store(self.earlier.clone().unwrap_or_default());
        }

        let own_backups =
            || verified.backups.iter().filter(|backup| is_backup_of(&backup.id, self.volume));
        let damaged_backups = own_backups().filter(|backup| !backup.is_whole());
        let mut backups: Vec<String> = damaged_backups.map(|backup| backup.id.clone()).collect();
        if verified.has_lost_heads()
            && let Some(last) = self.log.last_backup()
            && last.target == self.target.location().to_string()
        {
            backups.push(last.id);
        }

        let has_damage = !verified.is_sound() || !self.target.damage_markers()?.is_empty();
        let has_news = !backups.is_empty() || (has_damage && own_backups().next().is_some());
        if !has_news && self.earlier.is_none() {
            return Ok(());
        }
        let parts = paths_of(&verified.damaged_parts).collect();
        self.store(DamageRecord { backups, parts, ..DamageRecord::default() })
    }

    /// Checks the backups again, reading the parts of the record and `other_parts`.
    fn recheck(&self, other_parts: &Problems, progress: Progress<'_>) -> Result<(), BackupError> {
        if !self.target.can_read() || !self.is_concerned()? {
            return Ok(());
        }
        let known_parts = self.earlier.iter().flat_map(|record| record.parts.iter().cloned());
        let parts = known_parts.chain(paths_of(other_parts)).collect();
        self.store_check(&recheck(self.target, &parts, progress)?)
    }

    /// Records a verification, and which of the volume's backups the target has after it or after
    /// a removal. A recovered volume learns of its backups in this way.
    fn note_activity(&self, evidence: Evidence<'_>) -> Result<(), BackupError> {
        let is_verification = matches!(evidence, Evidence::Verified(_));
        let has_news = is_verification || matches!(evidence, Evidence::Removal);
        if !has_news || !self.target.is_present()? {
            return Ok(());
        }

        let location = self.target.location();
        let mut ids = self.target.backup_ids()?;
        ids.retain(|id| is_backup_of(id, self.volume));
        if ids.is_empty() && self.log.activity(location).is_none() {
            return Ok(());
        }

        let mut backups = self.log.activity(location).unwrap_or_default().backups;
        backups.retain(|backup| ids.contains(&backup.id));
        if backups.is_empty() {
            let manifests = self.target.heads()?.into_iter().filter_map(|head| head.manifest.ok());
            let mut own = manifests.filter(|manifest| ids.contains(&manifest.id));
            backups.extend(own.rfind(|manifest| manifest.unreadable_files == 0).map(|manifest| {
                BackupRecord {
                    time: rfc3339(manifest.created),
                    path: manifest.shown_path().to_owned(),
                    id: manifest.id,
                    target: location.to_string(),
                    problems: 0,
                }
            }));
        }

        self.log.update_activity(location, |activity| {
            activity.backups = backups;
            if is_verification {
                activity.verified = Some(rfc3339(SystemClock.now()));
            }
        });
        Ok(())
    }

    fn review(&self, evidence: Evidence<'_>, progress: Progress<'_>) -> Result<(), BackupError> {
        let mut record = self.earlier.clone().unwrap_or_default();
        let has_damaged_backups = !record.backups.is_empty();
        let needs_check = match evidence {
            Evidence::Verified(verified) => {
                let found: Vec<String> = paths_of(&verified.damaged_parts).collect();
                let may_have_missed_damage = verified.parts_read < verified.parts
                    && record.parts.iter().any(|part| !found.contains(part));
                if may_have_missed_damage {
                    return self.recheck(&verified.damaged_parts, progress);
                }
                return self.store_check(verified);
            }
            Evidence::Restored(restored) => {
                let is_own_damage = restored.damaged.count > 0
                    && is_backup_of(&restored.id, self.volume)
                    && !self.target.has_encountered_archived();
                if is_own_damage && !record.backups.contains(&restored.id) {
                    record.backups.push(restored.id.clone());
                    record.parts.extend(paths_of(&restored.damaged_parts));
                    return self.store(record);
                }
                false
            }
            Evidence::Damage => !has_damaged_backups && !self.target.has_encountered_archived(),
            Evidence::Removal => has_damaged_backups || !record.parts.is_empty(),
            Evidence::Backup { has_written } => {
                let markers = self.target.damage_markers()?;
                (has_written && has_damaged_backups)
                    || markers.iter().any(|marker| !record.markers.contains(marker))
            }
        };

        if needs_check { self.recheck(&Problems::default(), progress) } else { Ok(()) }
    }
}

/// Updates what the `volumes` know about the damage in `target`.
///
/// A failure is only logged, and leaves the record as it was. The operation that has supplied the
/// evidence has its own result.
pub fn review(
    volumes: &[PathBuf],
    target: &Repository,
    evidence: Evidence<'_>,
    progress: Progress<'_>,
) {
    for dir in volumes {
        let reviewed = Identity::load(dir).map_err(failed).and_then(|identity| {
            let earlier = DamageRecord::of(dir, target.location());
            let reviewer =
                Reviewer { target, log: BackupLog::of(dir), volume: identity.id, earlier };
            reviewer.review(evidence, &mut *progress)?;
            Ok(reviewer.note_activity(evidence)?)
        });
        if let Err(error) = reviewed {
            tracing::warn!(%error, "cannot find out which backups are damaged");
        }
    }
}
