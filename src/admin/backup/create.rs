//! `cairn backup create`: connects a backup to the volume's metadata and blocks.
//!
//! The backup format is implemented in [`cairnfs_archive::backup`]. This module opens the target,
//! and supplies a consistent view of the tree.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::browse::catalog::Catalog;
use cairnfs_archive::backup::create::plaintext::PlannedTarget;
use cairnfs_archive::backup::create::{Created, Frozen, Source, check_excludes, create};
use cairnfs_archive::backup::error::BackupError;
use cairnfs_archive::backup::repository::{Access, Repository};
use cairnfs_archive::io_error;
use cairnfs_backends::EncryptionChoice;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::{BackendId, Cid, FileKind, Ino, cid, hex};
use cairnfs_metadata::{Changes, MetadataError, PointKind};
use cairnfs_replication::Wanted;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{known_backend, resolve, split_path};
use cairnfs_volume::mountpoint::adopted::AdoptedFolder;
use cairnfs_volume::protocol::operations::backup::{BackupRecord, CreateBackup};

use super::damage::Evidence;
use super::locks::{LockedTargets, test_lock};
use super::log::BackupLog;
use super::target::{Job, check_plaintext, missing_target, remember};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<CreateBackup>()];

/// The folder in the volume directory that has the catalog of each target. It also caches the
/// indexes of encrypted targets whose private key is not on this machine.
const CACHE_FOLDER: &str = "backup-cache";

/// A smaller volume is walked so quickly that no restore point is created for a backup.
const MIN_FILES_FOR_ANCHOR: u64 = 2000;

impl Operation for CreateBackup {
    fn run(self, context: Context<'_>) -> Result<Created> {
        cairnfs_backends::forget_rejected_passwords();
        create_backup(&mut Job::of(context), &self)
    }
}

/// Parses the id of a backend or of the local store.
pub(super) fn known_location(volume: &Volume, id: &str) -> Result<BackendId> {
    Ok(if id == "local" { BackendId::local() } else { known_backend(volume, id)? })
}

fn planned_target(request: &CreateBackup) -> Result<PlannedTarget> {
    let encryption = if !request.credentials.is_empty() {
        EncryptionChoice::Encrypted
    } else if request.accepts_plaintext {
        EncryptionChoice::Plaintext
    } else {
        EncryptionChoice::Unstated
    };
    PlannedTarget::new(request.target.clone(), encryption)
}

/// Returns where the directory at `path` in the volume is on this machine.
fn real_path(job: &Job<'_>, path: &str) -> Option<String> {
    let adopted = || Some(AdoptedFolder::of_volume(&job.volume.dir)?.path().to_owned());
    let mut folder = job.mountpoint.map(Path::to_owned).or_else(adopted)?;
    folder.extend(path.split('/').filter(|name| !name.is_empty()));
    Some(folder.to_string_lossy().into_owned())
}

/// Creates a restore point, from whose versions the next backup learns what has changed since this
/// one. Without it, that backup uses an earlier point or visits every file.
fn save_anchor(volume: &Volume) {
    let is_worthwhile = volume.is_served()
        && volume.follower.is_none()
        && volume.restore_points.interval().is_some()
        && volume.namespace.stats().files >= MIN_FILES_FOR_ANCHOR;
    if is_worthwhile
        && volume.vfs.unchanged_point_state().is_ok_and(|state| state.is_none())
        && let Err(error) = volume.vfs.create_restore_point(PointKind::Periodic)
    {
        tracing::debug!(%error, "cannot create a restore point before a backup");
    }
}

/// Implements [`Source::changes_since`] for the directory `top` at `path`. `written` are the files
/// that had uncommitted data before the present backup's cut.
fn changes_since(
    volume: &Volume,
    sequence: i64,
    path: &[u8],
    top: Ino,
    written: &[Ino],
) -> Result<Option<(Changes, Ino)>, BackupError> {
    // A crash may have undone what a backup of an earlier mount has, without leaving a version.
    if volume.follower.is_some() || !volume.namespace.sequences.has_issued(sequence) {
        return Ok(None);
    }
    let points = volume.namespace.points.list();
    let anchor = points.all.iter().rfind(|point| point.sequence.is_some_and(|own| own <= sequence));
    let Some(anchor) = anchor else { return Ok(None) };

    let written = [written, &volume.vfs.files_with_uncommitted_data()].concat();
    let changes = match volume.namespace.views.changes_since(anchor, &written) {
        // The point has just expired.
        Err(MetadataError::NotFound) => None,
        changes => changes?,
    };

    let Ok((names, _)) = split_path(path) else { return Ok(None) };
    if volume.namespace.views.now()?.resolve(Ino::ROOT, &names)? != Some(top) {
        return Ok(None);
    }
    Ok(changes.and_then(|changes| changes.directory_at(&names).map(|top| (changes, top))))
}

/// Backs up the requested directory of the volume to its target.
pub(crate) fn create_backup(job: &mut Job<'_>, request: &CreateBackup) -> Result<Created> {
    let volume = job.volume;
    let (top, path) = resolve(volume, &request.path)?;
    // Checked first, because opening a new target creates it and fixes its encryption.
    if volume.namespace.inode(top)?.kind != FileKind::Directory {
        return Err(usage(format!("{path} is not a directory; specify its parent directory")));
    }

    let path = format!("/{}", path.trim_matches('/'));
    let backend = request.backend.as_deref().map(|id| known_location(volume, id)).transpose()?;
    job.refuse_own_directory(&request.target)?;
    // Reject an invalid pattern before the target is created.
    let view = volume.namespace.views.now()?;
    check_excludes(&view, top, &request.options.exclude)?;
    drop(view);

    // A directory without backups is either a new target, or one whose disk is not mounted.
    let log = BackupLog::of(&volume.dir);
    let is_directory = matches!(request.target, Location::Directory(_));
    if (is_directory || request.must_exist) && !Repository::exists(&request.target)? {
        log.refuse_missing_disk(&request.target)?;
        if request.must_exist {
            return Err(missing_target(&request.target));
        }
    }

    check_plaintext(volume, &planned_target(request)?)?;
    test_lock(&request.target)?;
    let target = Repository::open(&request.target, &request.credentials, Access::Write)?;
    log.note_target(&request.target);
    remember(volume, &target);
    let cache = cache_path(volume, &request.target)?;
    let catalog = open_catalog(volume, &request.target)?;

    // Hold off garbage collection, so that files that are removed meanwhile stay readable.
    let _hold = volume.store.hold();
    save_anchor(volume);
    let written = volume.vfs.files_with_uncommitted_data();
    // A cut is a consistent view of the tree that includes the writes to files that are still open.
    let freeze = || {
        let sequence = volume.namespace.sequences.issue(volume.clock.now())?;
        let cut = volume.vfs.cut_protected(top);
        let cut = cut.map_err(|error| BackupError::Failed(error.to_string()))?;
        let first_new_inode = volume.namespace.db.numbers_from();
        Ok(Frozen { view: cut.view, time: cut.time, sequence, first_new_inode })
    };

    let replicator = &volume.replicator;
    let prefetch = |id: &Cid, bytes: u64| {
        // After an error the prefetch is skipped. The read itself then reports the error.
        let is_local = replicator.is_here(id).unwrap_or(true);
        if !is_local {
            let is_whole_file = true;
            replicator.ahead(&Wanted { bytes, ..Wanted::new(*id) }, is_whole_file);
        }
    };
    let source = Source {
        volume: volume.identity.id,
        profile: volume.identity.profile.parse().map_err(failed)?,
        folder: real_path(job, &path),
        path,
        top,
        backend,
        cache: &cache,
        catalog: &catalog,
        freeze: &freeze,
        changes_since: &|sequence| changes_since(volume, sequence, &request.path, top, &written),
        load: &mut |id| replicator.fetch(id).map_err(|error| io_error(&error)),
        prefetch: &prefetch,
    };

    let mut created =
        job.run("the backup", |progress| create(&target, source, &request.options, progress))?;
    // A run that finds no change writes nothing, so that an unused disk can sleep.
    if !created.unchanged {
        log.note_backup(
            &request.target,
            &BackupRecord {
                time: rfc3339(volume.clock.now()),
                id: created.id.clone(),
                path: created.folder.as_ref().unwrap_or(&created.path).clone(),
                target: request.target.to_string(),
                problems: created.unreadable.count,
            },
        );
    }

    job.review(&target, Evidence::Backup { has_written: !created.unchanged });

    // The renewal opens its own connections, and a server may limit their total number.
    drop(target);
    created.locked_until = renew_locks(volume, &request.target, &created.id)?;
    Ok(created)
}

/// Returns the path of a target's index cache, and creates the folder that holds it.
fn cache_path(volume: &Volume, target: &Location) -> Result<PathBuf> {
    let caches = volume.dir.join(CACHE_FOLDER);
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&caches)?;
    Ok(caches.join(hex(&cid::sha256(target.to_string().as_bytes())[..16])))
}

/// Opens the volume's record of the backups in `target`.
pub(crate) fn open_catalog(volume: &Volume, target: &Location) -> Result<Catalog> {
    Ok(Catalog::open(&cache_path(volume, target)?.with_extension("catalog"))?)
}

/// Renews the Object Lock of a target after a backup. Returns the time until which it is locked
/// (RFC 3339), or `None` if the target has no lock.
fn renew_locks(volume: &Volume, target: &Location, backup_id: &str) -> Result<Option<String>> {
    let renewal = LockedTargets::of(&volume.dir).renew_after_backup(target).map_err(|error| {
        failed(format!("backup {backup_id} is stored, but not all of it is locked: {error}"))
    })?;
    Ok(renewal.map(|renewal| humantime::format_rfc3339_seconds(renewal.until()).to_string()))
}
