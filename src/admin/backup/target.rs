//! Opens backup targets inside the daemon. This module decides which targets a client may name,
//! finds their keys, and runs work on them as a [`Job`], which reports progress and can be
//! interrupted.
//!
//! A [`TargetName`] can refer only to the target of a schedule, or to a directory in one of the
//! configured backup folders. So an HTTP client cannot make the daemon read or write anywhere else.

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use cairnfs_archive::backup::create::plaintext::PlannedTarget;
use cairnfs_archive::backup::error::BackupError;
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::backup::repository::{Access, Encryption, Repository};
use cairnfs_archive::backup::schedule::ScheduleSpec;
use cairnfs_archive::backup::{self, Location};
use cairnfs_backends::{EncryptionChoice, overlaps};
use cairnfs_base::types::error::{Error, ErrorCode, Result, not_found, usage};
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_volume::Volume;
use cairnfs_volume::config::{BackupTargets, Settings};
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::backup::{TargetName, TypedKey};

use super::damage::{Evidence, review};
use super::interruption::Interruption;
use super::log::BackupLog;
use crate::operation::Context;

/// Number of steps between progress reports.
const STEPS_PER_REPORT: u64 = 64;

/// Reads the current `cairn.toml`, with the schedules as they take effect.
pub fn settings(volume: &Volume) -> Result<Settings> {
    let mut settings = Settings::load(&volume.dir).map_err(usage)?;
    ScheduleSpec::share_removable_targets(&mut settings.schedules);
    BackupTargets::of(&settings).lend_keys_to_readers(&mut settings.schedules);
    Ok(settings)
}

pub(crate) fn find_schedule<'s>(settings: &'s Settings, name: &str) -> Result<&'s ScheduleSpec> {
    settings.schedules.iter().find(|spec| spec.name == name.trim()).ok_or_else(|| {
        not_found(format!(
            "there is no schedule `{}`; `cairn schedule ls` lists them",
            printable(name)
        ))
    })
}

/// Reads the keys that a schedule's settings refer to.
pub(crate) fn credentials_of(spec: &ScheduleSpec) -> Result<Credentials> {
    let identity = spec.identity.as_ref().map(Path::new);
    let passphrase = spec.passphrase_file.as_ref().map(Path::new);
    Credentials::read(&spec.encrypt_to, identity, passphrase).map_err(|error| {
        let list = Suggestion::cairn("backup ls --from");
        let list = match spec.location() {
            Ok(Location::Directory(path)) => list.path(&path),
            _ => list.words("TARGET"),
        };
        let option = if identity.is_some() {
            "--remember-identity --identity FILE"
        } else {
            "--passphrase-file FILE"
        };
        let hint = format!("if it has moved, run {}", list.words(option));
        let error = Error::from(error);
        if error.hint().is_some() { error } else { error.with_hint(hint) }
    })
}

/// Returns whether `target` is known to have had backups of the volume, so that it is not simply new
/// if it has none.
pub(crate) fn has_had_backups(volume: &Volume, settings: &Settings, target: &Location) -> bool {
    let has_succeeded = |spec: &ScheduleSpec| {
        spec.location().is_ok_and(|own| own.is_same_target(target))
            && volume
                .schedule_log
                .read(spec, volume.clock.now(), |record| record.succeeded.is_some())
    };
    BackupLog::of(&volume.dir).activity(target).is_some()
        || settings.schedules.iter().any(has_succeeded)
}

/// Returns whether the volume remembers the target of `spec` as one that exists. A removable one may
/// have been named before its disk was first connected.
pub(crate) fn is_established(settings: &Settings, spec: &ScheduleSpec) -> bool {
    let is_remembered =
        |location: Location| settings.backup_targets.iter().any(|target| target.is_at(&location));
    spec.removable().is_none() && spec.location().is_ok_and(is_remembered)
}

/// Returns the error for a target that should have backups and has none, as an empty mountpoint.
pub(crate) fn missing_target(target: &Location) -> Error {
    not_found(format!("{target} no longer holds backups")).with_hint(
        "connect its disk; to start a new target there, give its address to `cairn backup create --to`",
    )
}

/// Makes the volume remember a target that has been opened for writing, and how it is encrypted.
pub(crate) fn remember(volume: &Volume, target: &Repository) {
    let remembered = BackupTargets::remember(&volume.dir, target.location(), |entry| {
        entry.encrypted = target.is_encrypted();
        entry.encrypt_to = target.recipients();
        if *target.encryption() != Encryption::Passphrase {
            entry.passphrase_file = None;
        }
        if entry.encrypt_to.is_empty() {
            entry.identity = None;
        }
    });
    match remembered {
        Ok(Some(_)) => volume.registry.activity().note(),
        Ok(None) => {}
        Err(error) => tracing::warn!(%error, "cannot remember a backup target"),
    }
}

/// Fails unless `target` may get a backup of `volume` with the encryption that is planned.
pub(crate) fn check_plaintext(volume: &Volume, target: &PlannedTarget) -> Result<()> {
    // A blank disk in the place of an encrypted target must not silently get plaintext.
    let remembered = Settings::load(&volume.dir).map(|settings| settings.backup_targets);
    let was_encrypted =
        remembered.iter().flatten().any(|known| known.encrypted && known.is_at(&target.location));
    if was_encrypted
        && target.destination.encryption == EncryptionChoice::Unstated
        && !Repository::exists(&target.location)?
    {
        return Err(usage(format!("the earlier backups in {} were encrypted", target.location))
            .with_hint("pass their key or passphrase, or add encrypt=0 to the target"));
    }
    target.check(&volume.identity.id.to_string(), &volume.registry.specs())
}

/// Resolves the links in a path whose last component need not exist.
fn resolve_links(path: &Path) -> Option<PathBuf> {
    match path.symlink_metadata() {
        Ok(_) => path.canonicalize().ok(),
        Err(_) => Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?)),
    }
}

/// Returns the directory that a client named, if it is inside one of `folders`. A relative path
/// starts at the first folder.
pub(crate) fn confine(folders: &[String], text: &str) -> Result<PathBuf> {
    let denied = |text: String| Error::new(ErrorCode::Denied, text);
    let first_folder = folders.first().ok_or_else(|| {
        denied("no backup folder is configured, so no path can be named over HTTP".into())
            .with_hint("run `cairn config set backup.folders=/PATH` on the machine")
    })?;
    let path: PathBuf = Path::new(first_folder).join(text.trim()).components().collect();
    let is_url = text.contains("://");
    let has_parent_component = path.components().any(|part| part == Component::ParentDir);
    let is_plain_path = !is_url && !has_parent_component;

    // The text is compared first, so that nothing outside the folders is ever accessed.
    let Some(folder) =
        folders.iter().map(Path::new).find(|folder| is_plain_path && path.starts_with(folder))
    else {
        let folder_list = printable(&folders.join(" or "));
        let shown = printable(&cairnfs_backends::url_secrets::without_secrets(text));
        return Err(denied(format!("{shown} is outside the backup folders"))
            .with_hint(format!("use a path in {folder_list}")));
    };

    let display_path = printable(&path.to_string_lossy());
    let missing = || {
        not_found(format!("the directory of {display_path} does not exist"))
            .with_hint("check that its disk is mounted")
    };
    let real_folder = folder.canonicalize().map_err(|_| missing())?;
    let real_path = resolve_links(&path).ok_or_else(missing)?;
    if !real_path.starts_with(&real_folder) {
        return Err(denied(format!(
            "{display_path} is a link that leads outside the backup folders"
        )));
    }
    Ok(path)
}

/// The address of a backup target, and the keys for it.
pub(super) struct LocatedTarget {
    pub location: Location,
    pub credentials: Credentials,
    /// Whether its name, or a schedule that uses it, has `encrypt=0`.
    pub accepts_plaintext: bool,
}

/// Resolves the name of a target. It gets the keys that the volume knows for it.
pub(super) fn locate(volume: &Volume, name: &TargetName) -> Result<LocatedTarget> {
    locate_with(volume, name, None)
}

/// Like [`locate`]. A key that was `typed` takes the place of the volume's.
fn locate_with(
    volume: &Volume,
    name: &TargetName,
    typed: Option<&TypedKey>,
) -> Result<LocatedTarget> {
    let settings = settings(volume)?;
    let mut choice = EncryptionChoice::Unstated;
    let location = match name {
        TargetName::WithKey(name, key) => return locate_with(volume, name, Some(key)),
        TargetName::Schedule(name) => find_schedule(&settings, name)?.location().map_err(usage)?,
        TargetName::Path(text) => {
            let (address, options) = ScheduleSpec::split_settings(text);
            let path = confine(&settings.backup.folders, address)?;
            if !options.is_empty() {
                let has_keys = false;
                let text = format!("{}{options}", path.display());
                choice = Location::encryption_choice(&text, has_keys)?;
            }
            Location::Directory(path)
        }
    };

    let mut schedules_of_target =
        settings.schedules.iter().filter(|spec| spec.location().as_ref() == Ok(&location));
    let accepts_plaintext = choice == EncryptionChoice::Plaintext
        || schedules_of_target.any(ScheduleSpec::accepts_plaintext);
    let targets = BackupTargets::of(&settings);
    let credentials = match (typed, targets.at(&location)) {
        (Some(key), _) => key.credentials(),
        (None, Some(known)) if choice != EncryptionChoice::Plaintext => known.credentials()?,
        (None, _) => Credentials::default(),
    };
    Ok(LocatedTarget { location, credentials, accepts_plaintext })
}

/// Work on backups for one client.
pub(crate) struct Job<'j> {
    pub volume: &'j Arc<Volume>,
    pub mountpoint: Option<&'j Path>,
    /// The pid of the client, or 0 for an HTTP client or the scheduler.
    pub client: i32,
    pub progress: Progress<'j>,
}

impl<'j> Job<'j> {
    pub fn of(Context { volume, mountpoint, client, progress, .. }: Context<'j>) -> Self {
        Self { volume, mountpoint, client, progress }
    }

    /// Refuses a directory that would be lost together with the volume, or that is inside its
    /// mount.
    pub fn refuse_own_directory(&self, target: &Location) -> Result<()> {
        let Location::Directory(path) = target else { return Ok(()) };
        let volume_dir = Some(self.volume.dir.as_path());
        for (own_path, description) in [(self.mountpoint, "mount"), (volume_dir, "directory")] {
            // The first check keeps the daemon from making requests to its own mount.
            if let Some(own_path) = own_path
                && (path.starts_with(own_path) || overlaps(path, own_path)?)
            {
                return Err(usage(format!("{target} overlaps the volume's own {description}"))
                    .with_hint("keep backups on another disk or backend"));
            }
        }

        Ok(())
    }

    /// Refuses a scratch directory in the mount, because the daemon must not hold files open there.
    pub fn refuse_in_mount(&self, path: &Path) -> Result<()> {
        let is_inside = |mount: &Path| {
            path.starts_with(mount) || path.canonicalize().is_ok_and(|real| real.starts_with(mount))
        };
        if self.mountpoint.is_some_and(is_inside) {
            return Err(usage("scratch: the directory is inside the volume's own mount"));
        }
        Ok(())
    }

    /// Opens an existing target.
    pub fn open(&self, target: &Location, credentials: &Credentials) -> Result<Repository> {
        self.refuse_own_directory(target)?;
        Ok(Repository::open(target, credentials, Access::Read)?)
    }

    /// Opens the existing target that a client has named.
    pub(super) fn open_named(&self, name: &TargetName) -> Result<Repository> {
        let LocatedTarget { location, credentials, .. } = locate(self.volume, name)?;
        self.open(&location, &credentials)
    }

    /// Updates what the volume knows about the damage in `target`.
    pub fn review(&mut self, target: &Repository, evidence: Evidence<'_>) {
        let volumes = [self.volume.dir.clone()];
        let reviewed = self.run("the check of the backups", |progress| {
            review(&volumes, target, evidence, progress);
            Ok(())
        });
        debug_assert!(reviewed.is_ok(), "a review only logs its failures");
    }

    /// Runs `work` on an open target. If damage makes it fail, the volume remembers that.
    pub fn watch<T>(
        &mut self,
        target: &Repository,
        work: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let result = work(self);
        if result.as_ref().is_err_and(|error| error.code == ErrorCode::Damaged) {
            self.review(target, Evidence::Damage);
        }
        result
    }

    /// Runs `work`, reports its progress, and stops it when the client exits or the volume closes.
    pub fn run<T>(
        &mut self,
        name: &str,
        work: impl FnOnce(backup::Progress<'_>) -> Result<T, BackupError>,
    ) -> Result<T> {
        let interruption = Interruption::of_client(self.volume, self.client);
        let mut steps = 0u64;
        Ok(work(&mut |description, done, total| {
            if let Some(cause) = interruption.cause()? {
                return Err(BackupError::Failed(format!(
                    "{name} was interrupted because {cause}; run it again to continue"
                )));
            }

            if steps.is_multiple_of(STEPS_PER_REPORT) {
                (self.progress)(ProgressReport { what: description.into(), done, total });
            }
            steps += 1;
            Ok(())
        })?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_inside_the_folders() {
        let temp = tempfile::tempdir().unwrap();
        let [folder, sibling] = ["backups", "backups-other"].map(|name| temp.path().join(name));
        for path in [&folder, &sibling] {
            std::fs::create_dir(path).unwrap();
        }

        std::os::unix::fs::symlink(&sibling, folder.join("link")).unwrap();
        std::os::unix::fs::symlink(sibling.join("new"), folder.join("dangling")).unwrap();
        let folders = [folder.to_str().unwrap().to_owned()];
        assert_eq!(confine(&folders, "new/").unwrap(), folder.join("new"));
        assert_eq!(confine(&folders, &folders[0]).unwrap(), folder);

        for text in ["..", "a/../../x", sibling.to_str().unwrap(), "link", "link/x", "s3://bucket"]
        {
            assert_eq!(confine(&folders, text).unwrap_err().code, ErrorCode::Denied, "{text}");
        }
        assert_eq!(confine(&folders, "dangling").unwrap_err().code, ErrorCode::NotFound);
        assert_eq!(confine(&[], "new").unwrap_err().code, ErrorCode::Denied);
    }
}
