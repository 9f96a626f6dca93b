//! The reasons to refuse an adoption that lie outside the folder's files.
//!
//! An adoption moves a folder's files into a volume, and mounts the volume in their place. These
//! checks run before anything moves: the volume must not belong to another folder, the mount must
//! not depend on a file inside the folder, and a trial mount must succeed.

use std::fs::{File, FileTimes};
use std::io;
use std::path::{Path, PathBuf};

use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::program_path;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::mountpoint::adopted::AdoptedFolder;
use cairnfs_volume::mountpoint::memory::{remembered, remembered_volumes, state_directory};
use cairnfs_volume::protocol::operations::status::report::GetStatus;
use rustix::fs::Access;
use rustix::io::Errno;

use super::backends::resolve_existing_part;
use crate::cli::client::{Target, is_same_directory};
use crate::cli::output::{Output, shown};

/// For each URL scheme, where in the home directory its client looks for credentials.
const USUAL_CREDENTIALS: [(&str, &str); 5] = [
    ("s3:", ".aws"),
    ("sftp:", ".ssh"),
    ("gcs:", ".config/gcloud"),
    ("rclone:", ".config/rclone"),
    ("gdrive:", ".config/rclone"),
];

/// Fails if `volume` has the files of another folder, which would appear in this one.
pub(super) fn refuse_other_folders_volume(
    folder: &Path,
    volume: &Path,
    output: &Output,
) -> Result<()> {
    if !Identity::exists(volume) {
        return Ok(());
    }
    let is_this_volume = |other: PathBuf| is_same_directory(&other, volume);
    let target = Target::of_volume(Some(volume.to_owned()))?;

    let owner = match (AdoptedFolder::of_volume(volume), target.mountpoint()) {
        (Some(adopted), _) if adopted.is_at(folder) => return Ok(()),
        (Some(adopted), _) => shown(adopted.path()),
        (None, Some(mountpoint)) => shown(&mountpoint),
        (None, None) => {
            let is_used_elsewhere = !remembered(folder).is_some_and(is_this_volume)
                && remembered_volumes().any(is_this_volume);
            if !is_used_elsewhere || target.call(&GetStatus {}, output)?.files == 0 {
                return Ok(());
            }
            "another mountpoint".to_owned()
        }
    };

    Err(usage(format!(
        "{} is the volume of {owner}, whose files would appear in {}",
        shown(volume),
        shown(folder)
    ))
    .with_hint(
        "leave out --volume, and the folder gets a volume of its own; to join the two, add --merge",
    ))
}

/// Returns the files that a backend's credentials come from, as far as its URL shows them.
fn credential_files(spec: &BackendSpec) -> Vec<PathBuf> {
    let home = std::env::home_dir();
    let sources = spec.local_sources();
    let mut files = Vec::new();

    for source in &sources {
        // The value is a path, `file:PATH`, or a command with paths among its words.
        let value = source.split_once('=').map_or("", |(_, value)| value);
        let whole_path = value.strip_prefix("file:").unwrap_or(value);
        let words = value.split([' ', '\'', '"', '=', ':', '<', ';', '|']);
        for word in words.chain([whole_path]) {
            if let Some(relative) = word.strip_prefix("~/").or_else(|| word.strip_prefix("$HOME/"))
            {
                files.extend(home.as_ref().map(|home| home.join(relative)));
            } else if word.starts_with('/') {
                files.push(PathBuf::from(word));
            }
        }
    }

    // Without a source in the URL, the client reads its default location.
    if sources.is_empty()
        && let Some(home) = &home
    {
        for (scheme, relative) in USUAL_CREDENTIALS {
            if spec.url.starts_with(scheme) {
                files.push(home.join(relative));
            }
        }
    }

    files.retain(|file| file.exists());
    files
}

/// A file or directory that must be readable before the folder can be mounted.
struct Prerequisite {
    path: PathBuf,
    /// What the path holds, as a noun phrase that follows "the".
    role: String,
    /// The hint to give if the path is inside the folder.
    remedy: &'static str,
}

/// Fails if the folder holds something that mounting it requires, such as a backend's credentials.
/// That file would be out of reach whenever the folder is unmounted.
pub(super) fn refuse_files_needed_to_mount(folder: &Path, backends: &[BackendSpec]) -> Result<()> {
    let mut prerequisites = Vec::new();
    for spec in backends {
        prerequisites.extend(credential_files(spec).into_iter().map(|path| Prerequisite {
            path,
            role: format!("credentials of the backend \"{}\"", spec.id),
            remedy: "move them out of the folder, and name that place in the backend's URL",
        }));
    }

    prerequisites.push(Prerequisite {
        path: program_path()?,
        role: "program".to_owned(),
        remedy: "install cairn outside the folder, and run that copy",
    });
    prerequisites.push(Prerequisite {
        path: state_directory()?.join("cairn"),
        role: "record of each folder's volume".to_owned(),
        remedy: "adopt the folders inside it one by one, or set XDG_STATE_HOME to a directory \
                 outside it",
    });

    for Prerequisite { path, role, remedy } in prerequisites {
        if resolve_existing_part(&path)?.starts_with(folder) {
            return Err(usage(format!(
                "the folder holds {}, the {role}, which its mount needs first",
                shown(&path)
            ))
            .with_hint(remedy));
        }
    }
    Ok(())
}

/// Fails unless the folder can be changed, and a mount is possible where it is.
pub(super) fn check_mountable(folder: &Path) -> Result<()> {
    if rustix::fs::access(folder, Access::WRITE_OK) == Err(Errno::ROFS) {
        return Err(failed(format!("{} is on a read-only filesystem", shown(folder))));
    }

    // Try the mount beside the folder. If no directory can be created there, try inside the folder,
    // and lastly in the system's temporary directory.
    let trial_beside = folder.parent().map(trial_mount_in);
    let try_inside = || preserve_mtime(folder, || trial_mount_in(folder));
    let trial = match trial_beside {
        Some(Ok(trial)) => trial,
        _ => try_inside().or_else(|_| trial_mount_in(&std::env::temp_dir()))?,
    };
    trial.map_err(|error| {
        failed(format!(
            "a trial mount at {} was refused, so nothing was changed: {}",
            shown(folder),
            error.to_string().trim_end()
        ))
        .with_hint(
            "a container needs CAP_SYS_ADMIN; an AppArmor profile may confine fusermount3 to \
             /home, /mnt and /media",
        )
    })
}

/// Tries a mount on a temporary directory in `parent`. The outer error means that the directory
/// could not be created, so nothing was tried. The inner result is the outcome of the trial.
fn trial_mount_in(parent: &Path) -> io::Result<io::Result<()>> {
    let directory = tempfile::Builder::new().prefix(".cairn-trial-").tempdir_in(parent)?.keep();
    let mounted = cairnfs_vfs::fuse::rehearse_mount(&directory);
    // The removal is not recursive, so it spares anything that another program has put there.
    Ok(mounted.and(std::fs::remove_dir(&directory)))
}

/// Runs `work`, and then restores the modification time of `directory`.
fn preserve_mtime<T>(directory: &Path, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let handle = File::open(directory)?;
    let times = FileTimes::new().set_modified(handle.metadata()?.modified()?);
    // This fails before anything has changed, if the user may not set the time.
    handle.set_times(times)?;

    let result = work();
    handle.set_times(times).and(result)
}
