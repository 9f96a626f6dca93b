//! `cairn backup create`: connects a backup to the volume's metadata and blocks.

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::interruption::Interruption;
use crate::admin::error::{Error, failed, usage};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::archive::backup::Location;
use crate::archive::backup::create::{Created, Source, create};
use crate::archive::backup::error::BackupError;
use crate::archive::backup::repository::{Access, Repository};
use crate::archive::io_error;
use crate::backends::overlaps;
use crate::metadata::TreeView;
use crate::protocol::failure::Failure;
use crate::protocol::handler::ProgressReport;
use crate::protocol::operations::backup::CreateBackup;
use crate::replication::Wanted;
use crate::types::{BackendId, Cid, FileKind, cid, hex};
use crate::volume::Volume;
use crate::volume::lookup::{known_backend, resolve};

pub(crate) const OPERATIONS: &[Registered] = &[register::<CreateBackup>()];

/// The folder of the volume directory that has the indexes of targets without a private key here.
const CACHE_FOLDER: &str = "backup-cache";

/// Number of steps between progress reports.
const PROGRESS_EVERY: u64 = 64;

/// Refuses a directory that would be lost together with the volume, or that is inside its mount.
fn refuse_own_directory(
    target: &Location,
    volume: &Volume,
    mountpoint: Option<&Path>,
) -> Result<(), Error> {
    let Location::Directory(path) = target else { return Ok(()) };
    for (own, what) in [(mountpoint, "mount"), (Some(volume.dir.as_path()), "directory")] {
        // The first check keeps the daemon from making requests to its own mount.
        if let Some(own) = own
            && (path.starts_with(own) || overlaps(path, own).map_err(failed)?)
        {
            return Err(usage(format!(
                "{target} overlaps the volume's own {what}\nhint: keep backups on another disk or \
                 backend"
            )));
        }
    }
    Ok(())
}

impl Operation for CreateBackup {
    fn run(self, context: Context<'_>) -> Result<Created, Error> {
        let Context { volume, mountpoint, client, progress, .. } = context;
        let (top, path) = resolve(volume, &self.path)?;
        // Checked first, because opening a new target creates it and fixes its encryption.
        if volume.namespace.inode(top).map_err(failed)?.kind != FileKind::Directory {
            return Err(usage(format!("{path} is not a directory; specify its parent directory")));
        }
        let path = format!("/{}", path.trim_start_matches('/'));
        let backend = match self.backend.as_deref() {
            Some("local") => Some(BackendId::local()),
            Some(id) => Some(known_backend(volume, id)?),
            None => None,
        };
        refuse_own_directory(&self.target, volume, mountpoint)?;
        let target = Repository::open(&self.target, &self.credentials, Access::Write);
        let target = target.map_err(Failure::from)?;
        let caches = volume.dir.join(CACHE_FOLDER);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&caches).map_err(failed)?;
        let cache = caches.join(hex(&cid::sha256(self.target.to_string().as_bytes())[..16]));

        // Block garbage collection, so that files that are removed meanwhile stay readable.
        let _hold = volume.store.hold();
        let freeze = || {
            volume.vfs.commit_all().map_err(|error| {
                BackupError::Failed(format!("cannot commit the open files: {error}"))
            })?;
            Ok((TreeView::of(&volume.namespace)?, volume.clock.now()))
        };
        let replicator = &volume.replicator;
        let prefetch = |id: &Cid, bytes: u64| {
            // The read itself reports any error.
            if !replicator.is_here(id).unwrap_or(true) {
                replicator.ahead(&Wanted { bytes, ..Wanted::new(*id) }, true);
            }
        };
        let source = Source {
            volume: volume.identity.id,
            profile: volume.identity.profile.parse().map_err(failed)?,
            path,
            top,
            backend,
            cache: &cache,
            freeze: &freeze,
            load: &mut |id| replicator.fetch(id).map_err(|error| io_error(&error)),
            prefetch: &prefetch,
        };
        let process = (client > 0).then(|| format!("/proc/{client}/cwd").into());
        let interruption = Interruption::new(volume, process);
        let mut steps = 0u64;
        let created = create(&target, source, &self.options, &mut |what, done, total| {
            if let Some(cause) = interruption.cause()? {
                return Err(BackupError::Failed(format!(
                    "the backup was interrupted because {cause}; run it again to continue"
                )));
            }
            if steps.is_multiple_of(PROGRESS_EVERY) {
                progress(ProgressReport { what: what.into(), done, total });
            }
            steps += 1;
            Ok(())
        });
        Ok(created.map_err(Failure::from)?)
    }
}
