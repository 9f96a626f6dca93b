//! Runs the `cairn backup` commands. Only `create` needs a volume.
//!
//! The type [`Target`] is unrelated to a backup target: it addresses a volume.
//!
//! `create` asks the volume to write the backup. The commands that read or prune a target open it
//! in this process, so they work after the volume is lost. Those that find damage print their
//! report first, and then fail. The volumes on this machine whose backups it affects remember it.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_admin::backup::damage::{self, DamageRecord, Evidence};
use cairnfs_admin::backup::locks::{self, LockedTargets};
use cairnfs_admin::backup::log::BackupLog;
use cairnfs_archive::backup::browse::{BackupFile, Browser, ListedBackups, Visit, Walk};
use cairnfs_archive::backup::error::BackupError;
use cairnfs_archive::backup::manifest::Manifest;
use cairnfs_archive::backup::repository::Repository;
use cairnfs_archive::backup::restore::drill;
use cairnfs_archive::backup::{Location, Progress, check, prune, restore};
use cairnfs_archive::copy::directory::graft::Grafter;
use cairnfs_archive::copy::directory::{Helpers, Options};
use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, not_found, usage};
use cairnfs_base::types::{counted, printable_path};
use cairnfs_metadata::QuotaLimits;
use cairnfs_volume::config::BackupTargets;
use cairnfs_volume::identity::Identity;
use cairnfs_volume::lookup::unknown_backend;
use cairnfs_volume::owner::own_volume;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::backup::{BackupChange, BackupRecord, ChangedBackup};
use cairnfs_volume::protocol::operations::pins::{ReplicatePins, What};
use cairnfs_volume::protocol::operations::quota::SetQuota;
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use cairnfs_volume::protocol::outcome::backups::{
    describe_lock, drill_outcome, verification_outcome,
};
use serde::Serialize;

use super::args::{
    BackupVerb, KeyArguments, OneBackup, Prune, Restore, TargetArguments, TargetOrMount,
    path_in_backup,
};
use super::create::create;
use super::destination::Mount;
use super::mount::mount;
use super::select::{SelectedTarget, known_volumes};
use super::text;
use crate::cli::args::path::expand_home;
use crate::cli::args::target::MountOrVolume;
use crate::cli::client::{Target, TargetPath, mount_containing};
use crate::cli::exit::termination_flag;
use crate::cli::output::{Output, shown};
use crate::cli::restore::ask_about_newer;

/// Number of steps between updates of the progress display.
const PROGRESS_EVERY: u64 = 16;

#[derive(Serialize)]
struct Unlocked {
    removed_locks: u64,
}

#[derive(Serialize)]
struct Dismissed {
    volumes: u64,
}

#[derive(Serialize)]
struct RenewedLocks<'t> {
    locked_until: Option<&'t str>,
}

/// Runs `work` with a progress display. It fails once `terminated` is set.
pub(in crate::cli) fn with_progress<T>(
    output: &Output,
    terminated: Option<&AtomicBool>,
    work: impl FnOnce(Progress<'_>) -> Result<T, BackupError>,
) -> Result<T> {
    let mut display = output.progress();
    let mut steps = 0u64;
    Ok(work(&mut |what, done, total| {
        if terminated.is_some_and(|flag| flag.load(Ordering::Acquire)) {
            return Err(BackupError::Failed("the command was interrupted".into()));
        }
        if steps.is_multiple_of(PROGRESS_EVERY) {
            display.show(&ProgressReport { what: what.into(), done, total });
        }
        steps += 1;
        Ok(())
    })?)
}

/// Warns of a target that is lost together with the volume directory.
pub(crate) fn warn_of_shared_disk(target: &Location, volume: &Target, output: &Output) {
    let Location::Directory(path) = target else { return };
    // A path that does not exist yet gets the device of its nearest existing ancestor.
    let device_of =
        |path: &Path| path.ancestors().find_map(|ancestor| Some(ancestor.metadata().ok()?.dev()));
    if device_of(path) == device_of(volume.volume()) {
        output.note(&format!(
            "warning: {target} is on the same disk as the volume, and would be lost with it; if it \
             should be on another disk, check that this is mounted"
        ));
    }
}

/// An open target, with the volumes that remember its damage.
struct OpenTarget {
    repository: Repository,
    selected: SelectedTarget,
}

impl OpenTarget {
    /// Opens a target and runs `work` on it. If damage makes that fail, the volumes remember it.
    fn with(
        arguments: &TargetOrMount,
        output: &Output,
        work: impl FnOnce(&Self) -> Result<()>,
    ) -> Result<()> {
        let selected = SelectedTarget::of(&arguments.target, arguments.mountpoint.as_deref())?;
        let (repository, _) = selected.open(&arguments.target.keys, output)?;
        let target = Self { repository, selected };
        let result = work(&target);
        if result.as_ref().is_err_and(|error| error.code == ErrorCode::Damaged) {
            target.review(Evidence::Damage, output)?;
        }
        result
    }

    /// Returns the backup that `at` selects, or the newest.
    fn select(&self, at: Option<&str>) -> Result<Manifest> {
        self.selected.select(&self.repository, at)
    }

    /// Updates what the volumes know about the target's damage.
    fn review(&self, evidence: Evidence<'_>, output: &Output) -> Result<()> {
        with_progress(output, None, |progress| {
            damage::review(&self.selected.volumes, &self.repository, evidence, progress);
            Ok(())
        })
    }
}

/// Returns the target of a command that needs no key.
fn location_of(from: Option<String>, volume: MountOrVolume) -> Result<Location> {
    let arguments = TargetArguments { from, volume: volume.volume, keys: KeyArguments::default() };
    Ok(SelectedTarget::of(&arguments, volume.mountpoint.as_deref())?.location)
}

/// Makes the volumes forget a target, which need not exist, and its damage.
fn dismiss_damage(arguments: &TargetOrMount, output: &Output) -> Result<()> {
    let selected = SelectedTarget::of(&arguments.target, arguments.mountpoint.as_deref())?;
    let target = &selected.location;
    let mut volumes = 0;
    for dir in &selected.volumes {
        let was_remembered = BackupTargets::forget(dir, target)?;
        BackupLog::of(dir).forget_activity(target)?;
        volumes += u64::from(DamageRecord::dismiss(dir, target)? || was_remembered);
    }

    if volumes == 0 {
        return Err(not_found(format!("no volume knows of damage in {target}"))
            .with_hint("name the target as `cairn status` does, and its volume with --volume"));
    }
    output.sentence(&Dismissed { volumes }, &format!("{target} and its damage are forgotten."));
    Ok(())
}

/// Extends the object lock of a target, or with `stop` ends its renewal.
fn renew(from: Option<String>, stop: bool, volume: MountOrVolume, output: &Output) -> Result<()> {
    let named = volume.mountpoint.clone().or_else(|| volume.volume.clone());
    let named = named.map(|dir| Target::of_volume(Some(dir))).transpose()?;
    let target = location_of(from, volume)?;
    let records = known_volumes(named.as_ref()).map(|dir| LockedTargets::of(&dir));
    if stop {
        return stop_renewing(&target, records, output);
    }

    let renewed = locks::renew(&target)?;
    for record in records {
        record.note_renewal(&target, renewed);
    }

    let until = humantime::format_rfc3339_seconds(renewed.until()).to_string();
    output.sentence(&RenewedLocks { locked_until: Some(&until) }, &describe_lock(&until));
    Ok(())
}

/// Makes the target and the volumes' `records` forget its lock.
fn stop_renewing(
    target: &Location,
    records: impl Iterator<Item = LockedTargets>,
    output: &Output,
) -> Result<()> {
    let mut was_recorded = false;
    for record in records {
        was_recorded |= record.forget(target)?;
    }

    match locks::stop(target) {
        Ok(had_lock) if had_lock || was_recorded => {}
        Ok(_) => return Err(not_found(format!("{target} has no lock"))),
        // The target may no longer exist. The volumes have stopped renewing its lock all the same.
        Err(error) if was_recorded => output.note(&format!("warning: {error}")),
        Err(error) => return Err(error),
    }

    let sentence =
        format!("The locks of {target} are not renewed until the next backup with lock=.");
    output.sentence(&RenewedLocks { locked_until: None }, &sentence);
    Ok(())
}

/// Drills the backup that `at` selects, or the newest of each series.
fn drill_backups(
    open: &OpenTarget,
    at: Option<&str>,
    scratch: &Path,
    output: &Output,
) -> Result<()> {
    let target = &open.repository;
    let mut manifests = if at.is_none() { target.newest_of_each()? } else { Vec::new() };
    manifests.retain(|manifest| open.selected.includes(manifest));
    if manifests.is_empty() {
        manifests.push(open.select(at)?);
    }

    // A signal ends the drill by an error, so that its lock is released.
    let terminated = termination_flag()?;
    let mut outcome = Ok(());
    for (position, manifest) in manifests.iter().enumerate() {
        let drilled = with_progress(output, Some(&terminated), |progress| {
            drill(target, manifest, scratch, progress)
        })?;
        let result =
            output.outcome(&drilled, drill_outcome(&drilled, target.has_encountered_archived()));
        open.review(Evidence::Restored(&drilled), output)?;

        // The result is recorded in the log of the volume that was backed up, if that is on this
        // machine. After a failed drill nothing more is recorded, so that the failure stays the
        // latest entry.
        let is_source = |dir: &&PathBuf| {
            Identity::load(dir).is_ok_and(|identity| identity.id.to_string() == manifest.volume)
        };
        if let Some(dir) = open.selected.volumes.iter().find(is_source)
            && outcome.is_ok()
        {
            BackupLog::of(dir).note_drill(
                target.location(),
                &BackupRecord::of_drill(&manifests[..=position], target.location(), &drilled),
            );
        }
        outcome = outcome.and(result);
    }

    outcome.map_err(|error| target.explain_damage(error))
}

fn list_backups(open: &OpenTarget, output: &Output) -> Result<()> {
    let mut listed = ListedBackups::from_heads(open.repository.heads()?);
    for dir in &open.selected.volumes {
        DamageRecord::flag_damaged(dir, open.repository.location(), &mut listed);
    }
    output.lines(&listed, &text::describe_listing(&listed));

    let has_damage = listed.backups.iter().any(|backup| backup.damage.is_some());
    if has_damage { open.review(Evidence::Damage, output) } else { Ok(()) }
}

/// Runs `cairn backup files`. Without `--from`, a full path in a mount also names the volume.
fn files(
    target: TargetArguments,
    at: Option<&str>,
    path: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    let is_in_mount = |path: &PathBuf| {
        let Ok(Some(found)) = mount_containing(path) else { return false };
        target.from.is_none() && (path.is_absolute() || found.path.is_empty())
    };
    let arguments = TargetOrMount { mountpoint: path.clone().filter(is_in_mount), target };
    OpenTarget::with(&arguments, output, |open| {
        let manifest = open.select(at)?;
        let path = match &arguments.mountpoint {
            Some(_) => open.selected.path_in(&manifest),
            None => path.as_deref(),
        };
        list_files(
            &open.repository,
            &manifest,
            &path.map(path_in_backup).unwrap_or_default(),
            output,
        )
    })
}

/// Prints the entries at or below `path` in a backup. Damaged directories are skipped, and make
/// the command fail at the end.
fn list_files(
    target: &Repository,
    manifest: &Manifest,
    path: &[u8],
    output: &Output,
) -> Result<()> {
    let mut browser = Browser::open(target)?;
    let mut walk = Walk::new(path, browser.find(manifest, path)?);
    let mut damaged_directories = 0;
    while let Some(visit) = walk.step(&mut browser)? {
        match visit {
            Visit::Entry(_, entry) if !walk.path.is_empty() => {
                let file = BackupFile::from_entry(&walk.path, &entry);
                output.sentence(&file, &text::describe_file(&file));
            }
            Visit::Damage(reason) => {
                damaged_directories += 1;
                output.note(&format!("cannot list /{}: {reason}", printable_path(&walk.path)));
            }
            _ => {}
        }
    }

    if damaged_directories > 0 {
        let text =
            format!("{} damaged", counted(damaged_directories, "directory is", "directories are"));
        return Err(Error::new(ErrorCode::Damaged, text));
    }
    Ok(())
}

/// Returns the volume whose mount contains a path, which need not exist.
fn volume_of(path: &Path) -> Result<Option<PathBuf>> {
    let existing = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok());
    let Some(existing) = existing else { return Ok(None) };
    Ok(mount_containing(&existing)?.map(|mounted| mounted.volume))
}

/// Checks, before anything is restored, that the destination's volume has the backend `id`.
fn check_backend(volume: Option<&PathBuf>, id: &str, output: &Output) -> Result<()> {
    let volume = volume.ok_or_else(|| usage("--backend needs a destination in a Cairn mount"))?;
    let backends = Target::of_volume(Some(volume.clone()))?.call(&ListBackends {}, output)?;
    let ids = || backends.iter().map(|backend| backend.id.as_str()).filter(|id| *id != "local");
    if ids().any(|other| other == id) { Ok(()) } else { Err(unknown_backend(id, ids())) }
}

/// Gives a restored `directory` the quota that the backup recorded as `limits`.
fn set_quota(directory: &Path, limits: &str, output: &Output) -> Result<()> {
    let QuotaLimits { bytes, inodes } = limits.parse().map_err(failed)?;
    let directory = directory.canonicalize()?;
    // Selecting another user's volume would make root run the whole command again as that user. The
    // files are restored already, so fail here instead.
    if let Some(dir) = volume_of(&directory)? {
        own_volume(&dir)?;
    }

    let TargetPath { target: volume, path } = Target::of_path(&directory)?;
    volume.call(&SetQuota { path, bytes, inodes }, output).map(drop)
}

/// Runs `cairn backup restore`. In a mount, it then sets the quotas and waits for the copies that
/// the policy requires.
fn restore(open: &OpenTarget, arguments: &Restore, output: &Output) -> Result<()> {
    let target = &open.repository;
    let manifest = open.select(arguments.at.as_deref())?;
    let destination = expand_home(arguments.to.clone()).map_err(usage)?;
    let destination = std::path::absolute(destination).map_err(usage)?;
    let volume = volume_of(&destination)?;
    if let Some(dir) = &volume
        && destination.metadata().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
    {
        // If the mount is another user's, this fails with a clearer error than "permission denied".
        own_volume(dir)?;
    }

    if let Some(id) = &arguments.backend {
        check_backend(volume.as_ref(), id, output)?;
    }

    let paths_in_backup =
        |paths: &[PathBuf]| paths.iter().map(|path| path_in_backup(path)).collect::<Vec<_>>();
    let mut include = paths_in_backup(&arguments.include);
    // A directory that names the volume, and is a part of the backup, selects that part.
    let part = open.selected.path_in(&manifest).map(path_in_backup);
    include.extend(part.filter(|path| !path.is_empty() && arguments.include.is_empty()));
    let (on_conflict, newer) = arguments.choices()?;
    let priority = paths_in_backup(&arguments.priority);
    let options = Options { priority, on_conflict, newer, ..Options::new(destination) };

    let mount = volume.as_deref().map(Mount::of).transpose()?;
    let helpers = Helpers {
        grafter: mount.as_ref().map(|mount| mount as &dyn Grafter),
        ask: Some(&|mixture| Ok(ask_about_newer(mixture, output)?)),
    };
    let mut restored = with_progress(output, None, |progress| {
        restore::restore(target, &manifest, &include, &options, helpers, progress)
    })
    .map_err(|error| target.explain_damage(error))?;
    open.review(Evidence::Restored(&restored), output)?;

    for (directory, limits) in std::mem::take(&mut restored.quotas) {
        if let Err(error) = set_quota(&directory, &limits, output) {
            let reason = format!("cannot set the quota: {error}");
            restored.add_unset_attribute(shown(&directory).as_bytes(), reason);
        }
    }

    let sync_result = match mount {
        Some(mount) => mount.await_copies(&options.destination, output),
        None => Ok(()),
    };
    let has_archived = target.has_encountered_archived();
    let outcome = text::describe_restore(&restored, &manifest, &options.destination, has_archived);
    let result = output.outcome(&restored, outcome);

    if let Some(id) = &arguments.backend {
        replicate_restored(&options.destination, id, output)?;
    }
    result.map_err(|error| target.explain_damage(error))?;
    sync_result
}

/// Copies the files in `destination` to the backend `id`, and waits for that.
fn replicate_restored(destination: &Path, id: &str, output: &Output) -> Result<()> {
    let destination = destination.canonicalize()?;
    let TargetPath { target: volume, path } = Target::of_path(&destination)?;
    let request = ReplicatePins { of: vec![What::Path(path)], to: Some(id.to_owned()), wait: true };
    let files = counted(volume.call(&request, output)?.files, "file has", "files have");
    output.note(&format!("{files} a copy on {id}"));
    Ok(())
}

/// Holds, releases or removes one backup.
fn change_backup(backup: &OneBackup, state: BackupChange, output: &Output) -> Result<()> {
    let id = backup.id.trim();
    OpenTarget::with(&backup.target, output, |open| match state {
        BackupChange::Held | BackupChange::Released => {
            Ok(open.repository.set_hold(id, matches!(state, BackupChange::Held))?)
        }
        BackupChange::Removed => {
            open.repository.remove(id)?;
            open.review(Evidence::Removal, output)
        }
    })?;

    output.report(&ChangedBackup { id: id.to_owned(), state })
}

/// Reads `fraction` of the target's data and reports the damage. Fails if there is any.
fn verify(open: &OpenTarget, fraction: f64, output: &Output) -> Result<()> {
    let target = &open.repository;
    let verified =
        with_progress(output, None, |progress| check::verify(target, fraction, progress))?;
    let outcome = verification_outcome(&verified, target.has_encountered_archived());
    let result = output.outcome(&verified, outcome);
    open.review(Evidence::Verified(&verified), output)?;
    result.map_err(|error| target.explain_damage(error))
}

fn prune(open: &OpenTarget, arguments: &Prune, output: &Output) -> Result<()> {
    let rules = arguments.keep.retention(output);
    let pruning = prune::Pruning { rules, now: SystemClock.now(), schedule: None };
    let pruned = with_progress(output, None, |progress| {
        prune::prune(&open.repository, &pruning, arguments.dry_run, progress)
    })?;
    output.lines(&pruned, &text::describe_prune(&pruned));
    if arguments.dry_run { Ok(()) } else { open.review(Evidence::Removal, output) }
}

/// Runs a subcommand of `cairn backup`.
pub(crate) fn backup(verb: BackupVerb, output: &Output) -> Result<()> {
    match verb {
        BackupVerb::Create(arguments) => create(arguments, output),
        BackupVerb::Ls(target) => {
            OpenTarget::with(&target, output, |open| list_backups(open, output))
        }
        BackupVerb::Files { target, at, path } => files(target, at.as_deref(), path, output),
        BackupVerb::Mount(arguments) => mount(arguments, output),
        BackupVerb::Verify { target, dismiss: true, .. } => dismiss_damage(&target, output),
        BackupVerb::Verify { target, sample, .. } => {
            OpenTarget::with(&target, output, |open| verify(open, sample.unwrap_or(1.0), output))
        }
        BackupVerb::Restore(arguments) => {
            OpenTarget::with(&arguments.target, output, |open| restore(open, &arguments, output))
        }
        BackupVerb::Prune(arguments) => {
            OpenTarget::with(&arguments.target, output, |open| prune(open, &arguments, output))
        }
        BackupVerb::Drill { target, at, scratch } => {
            let scratch = expand_home(scratch.unwrap_or_else(std::env::temp_dir)).map_err(usage)?;
            OpenTarget::with(&target, output, |open| {
                drill_backups(open, at.as_deref(), &scratch, output)
            })
        }
        BackupVerb::Hold(backup) => change_backup(&backup, BackupChange::Held, output),
        BackupVerb::Release(backup) => change_backup(&backup, BackupChange::Released, output),
        BackupVerb::Rm(backup) => change_backup(&backup, BackupChange::Removed, output),
        BackupVerb::Renew { from, mountpoint, stop, volume } => {
            renew(from, stop, MountOrVolume { mountpoint, volume }, output)
        }
        BackupVerb::Unlock { from, volume } => {
            let removed_locks = Repository::unlock(&location_of(from, volume)?)?;
            let sentence = format!("Removed {}.", counted(removed_locks, "lock", "locks"));
            output.sentence(&Unlocked { removed_locks }, &sentence);
            Ok(())
        }
    }
}
