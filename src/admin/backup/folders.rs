//! Adds a backup folder, and describes the targets in one.
//!
//! A *backup folder* is a directory in which HTTP clients may name targets. The setting
//! `backup.folders` lists them.

use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::repository::{Encryption, Repository};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_metadata::EventKind;
use cairnfs_volume::config::Config;
use cairnfs_volume::protocol::operations::backup::{
    AddBackupFolder, AddedFolder, DescribeTarget, TargetDescription,
};
use cairnfs_volume::{Volume, record_event};

use super::target::{Job, LocatedTarget, has_had_backups, locate, settings};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<AddBackupFolder>(), register::<AddedFolder>(), register::<DescribeTarget>()];

/// Number of entries of a folder that are examined for targets.
const MAX_EXAMINED_ENTRIES: usize = 1000;
/// The hint for a folder that cannot be found or created.
const CHECK_PATH_HINT: &str = "check the path, and that its disk is mounted";

impl Operation for AddBackupFolder {
    fn run(self, context: Context<'_>) -> Result<AddedFolder> {
        let job = Job::of(context);
        let path: PathBuf = Path::new(&self.path).components().collect();
        if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
            return Err(usage("enter an absolute path, like `/mnt/usb/backups`"));
        }

        let location = Location::Directory(path.clone());
        job.refuse_own_directory(&location)?;
        if self.must_exist && Repository::encryption_at(&location)?.is_none() {
            return Err(
                usage(format!("there are no backups in {location}")).with_hint(CHECK_PATH_HINT)
            );
        }

        // Parents are never created: they may be the mountpoint of an absent disk.
        let created = std::fs::DirBuilder::new().mode(0o700).create(&path);
        if let Err(error) = &created
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(
                usage(format!("cannot create {location}: {error}")).with_hint(CHECK_PATH_HINT)
            );
        }

        // HTTP clients may name any path below a backup folder, so it must hold only backups.
        let entries = path.read_dir();
        let mut entries =
            entries.map_err(|error| usage(format!("cannot read {location}: {error}")))?;
        if entries.next().is_some() && Repository::encryption_at(&location)?.is_none() {
            return Err(usage(format!("{location} is neither empty nor a backup target"))
                .with_hint("name a new folder inside it"));
        }

        let mut folders = settings(job.volume)?.backup.folders;
        if !folders.iter().any(|folder| Path::new(folder) == path) {
            folders.push(path.to_string_lossy().into_owned());
            set_folders(job.volume, &folders)?;
        }

        Ok(AddedFolder { path: path.to_string_lossy().into_owned(), is_created: created.is_ok() })
    }
}

fn set_folders(volume: &Volume, folders: &[String]) -> Result<()> {
    Config::set_backup_folders(&volume.dir, folders).map_err(failed)?;
    record_event(volume, EventKind::SettingChanged, "backup.folders", &folders.join(", "));
    volume.checkpointer.publish_settings();
    Ok(())
}

impl Operation for AddedFolder {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<()> {
        let mut folders = settings(volume)?.backup.folders;
        let Some(position) = folders.iter().position(|folder| *folder == self.path) else {
            return Ok(());
        };
        folders.remove(position);
        set_folders(volume, &folders)?;

        if self.is_created
            && let Err(error) = std::fs::remove_dir(&self.path)
        {
            tracing::debug!(%error, "a backup folder that was withdrawn stays");
        }
        Ok(())
    }
}

/// Returns the sorted paths of the direct subdirectories of `folder` that are backup targets.
fn nested_targets(folder: &Path) -> std::io::Result<Vec<String>> {
    let mut targets = Vec::new();
    for entry in folder.read_dir()?.take(MAX_EXAMINED_ENTRIES) {
        let entry = entry?;
        // A directory that cannot be read, such as `lost+found`, is no usable target.
        if entry.file_type()?.is_dir()
            && Repository::exists(&Location::Directory(entry.path())).unwrap_or(false)
        {
            targets.extend(entry.path().to_str().map(str::to_owned));
        }
    }

    targets.sort();
    Ok(targets)
}

/// Returns the device of `path`, or of its nearest accessible ancestor if it does not exist yet.
fn device_of(path: &Path) -> Option<u64> {
    path.ancestors().find_map(|ancestor| Some(ancestor.metadata().ok()?.dev()))
}

impl Operation for DescribeTarget {
    fn run(self, context: Context<'_>) -> Result<TargetDescription> {
        let job = Job::of(context);
        let LocatedTarget { location, credentials, .. } = locate(job.volume, &self.target)?;
        job.refuse_own_directory(&location)?;
        let encryption = Repository::encryption_at(&location)?;
        let mut description = TargetDescription {
            location: location.to_string(),
            needs_key: match encryption {
                Some(Encryption::Passphrase) => credentials.passphrase.is_none(),
                Some(Encryption::Recipients { .. }) => credentials.identities.is_empty(),
                Some(Encryption::None) | None => false,
            },
            is_missing: encryption.is_none()
                && has_had_backups(job.volume, &settings(job.volume)?, &location),
            has_recipients: !credentials.recipients.is_empty(),
            encryption,
            is_on_volume_disk: false,
            nested: Vec::new(),
        };

        if let Location::Directory(path) = &location {
            description.is_on_volume_disk =
                !description.is_missing && device_of(path) == device_of(&job.volume.dir);
            if description.encryption.is_none() && path.is_dir() {
                description.nested = nested_targets(path)?;
            }
        }

        Ok(description)
    }
}
