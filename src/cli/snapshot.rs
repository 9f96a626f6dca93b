//! `cairn snapshot`: creates, lists, holds, removes and restores snapshots.
//!
//! A snapshot is a named, read-only state of a directory that shares its data with the current
//! files. Each subcommand is one request to the volume, so it also works while that is not mounted.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{ByteSize, counted, grouped, printable};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::protocol::operations::snapshot::{
    CreateSnapshot, HoldSnapshot, ListSnapshots, RemoveSnapshot, RestoreSnapshot, ShowSnapshot,
    Snapshot,
};
use cairnfs_volume::protocol::outcome::Report;
use clap::Subcommand;

use super::args::target::MountOrVolume;
use super::client::{Target, TargetPath, mount_containing};
use super::output::{Output, shell_word, shown};
use super::table::Table;

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotVerb {
    /// Take a snapshot of a directory, including names, attributes and file content.
    #[command(after_help = "\
            Examples:\n  \
            cairn snapshot create before-upgrade ~/data\n  \
            cairn snapshot create --path ~/data/thesis     (named after the current time)\n  \
            cairn snapshot create --volume ~/volume     (the whole volume)\n\n\
            A snapshot copies no data. It is readable at MOUNT/.snapshots/NAME, which `ls` and \
            `cp -a` of the mount do not show.")]
    Create {
        /// Snapshot name (default: derived from the current time).
        name: Option<String>,
        /// Mountpoint or volume directory, or a directory in a mount to take only that.
        #[arg(value_name = "MOUNT", conflicts_with = "path")]
        mountpoint: Option<PathBuf>,
        /// Directory in a mount (with --volume, relative to the volume root).
        #[arg(long)]
        path: Option<PathBuf>,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
    /// List snapshots, oldest first.
    Ls {
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Show a snapshot and the minimum space that removing it would free.
    Show {
        /// Snapshot name.
        name: String,
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Remove a snapshot. Content that nothing else references is then garbage collected.
    Rm {
        /// Snapshot name, or several with commas between them.
        name: String,
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Keep a scheduled snapshot or a restore point until it is released.
    Hold {
        /// Name of the snapshot, or of a restore point in `cairn versions`.
        name: String,
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// End a hold, so that the snapshot or restore point can expire.
    Release {
        /// Snapshot name.
        name: String,
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Restore all or part of a snapshot to a new path.
    #[command(after_help = "\
            Examples:\n  \
            cairn snapshot restore before-upgrade --to ~/data/as-it-was\n  \
            cairn snapshot restore before-upgrade thesis/letter.txt --to \
            ~/data/letter-old.txt\n\n\
            Nothing is replaced: DEST must not exist. No data is copied.")]
    Restore {
        /// Snapshot name.
        name: String,
        /// Path to restore, relative to the snapshot's root (default: the whole snapshot).
        path: Option<PathBuf>,
        /// Destination in the mount (with --volume, relative to the volume root); must not exist.
        #[arg(long, value_name = "DEST")]
        to: PathBuf,
        #[arg(from_global)]
        volume: Option<PathBuf>,
    },
}

/// Describes the size of a tree: `3 files, 1.2 MiB`.
fn describe_size(files: u64, bytes: u64) -> String {
    format!("{}, {}", counted(files, "file", "files"), ByteSize(bytes))
}

fn table(snapshots: &[Snapshot]) -> Vec<String> {
    let mut table = Table::new(&["NAME", "CREATED", "FILES", "SIZE", "PATH"]).right_align(&[2, 3]);
    for Snapshot { created, name, path, files, bytes, held, incomplete, .. } in snapshots {
        let path = if *held { format!("{path}  (held)") } else { path.clone() };
        let path = if *incomplete { format!("{path}  (incomplete)") } else { path };
        let size = ByteSize(*bytes).to_string();
        table.row(vec![name.clone(), local_time(created), grouped(*files), size, path]);
    }
    table.lines()
}

/// Returns whether the only argument of `snapshot create` is a directory rather than a name.
/// Fails if both readings would work.
fn is_directory_argument(word: &str) -> Result<bool> {
    // No snapshot can have such a name.
    if word.contains('/') || matches!(word, "." | "..") {
        return Ok(true);
    }

    let path = Path::new(word);
    let resolved = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let is_mountpoint = mount_containing(&resolved)?.is_some_and(|mounted| mounted.path.is_empty());
    if !is_mountpoint && !Identity::exists(path) {
        return Ok(false);
    }

    // Without a default volume, reading the word as a name would not work.
    let Ok(default_target) = Target::of_volume(None) else { return Ok(true) };
    let quoted = shell_word(word);
    let volume =
        shell_word(&cairnfs_base::types::named_path(default_target.volume()).to_string_lossy());
    let problem = format!("`{}` can be a snapshot name or a volume", printable(word));
    Err(usage(problem).with_hint(format!(
        "for the volume, run `cairn snapshot create --volume {quoted}`; for the name, add \
         `--volume {volume}`"
    )))
}

fn create(
    mut name: Option<String>,
    mut mountpoint: Option<PathBuf>,
    path: Option<PathBuf>,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    let selects_nothing = mountpoint.is_none() && path.is_none() && volume.is_none();
    if selects_nothing
        && let Some(word) = &name
        && is_directory_argument(word)?
    {
        mountpoint = name.take().map(PathBuf::from);
    }

    let TargetPath { target, path } = match (path, mountpoint) {
        (Some(path), _) => Target::of_path_in(&path, volume)?,
        (None, Some(dir)) => {
            let target = Target::of_volume_or_path(Some(dir.clone()), volume)?;
            TargetPath { target, path: Target::of_path(&dir)?.path }
        }
        (None, None) => TargetPath::root(Target::of_volume(volume)?),
    };

    let created = target.call(&CreateSnapshot { name, path }, output)?;
    let mut outcome = created.outcome();
    let location =
        |root: PathBuf| format!("Read it at {}/.snapshots/{}", shown(&root), created.name);
    outcome.lines.extend(target.mountpoint().map(location));
    output.outcome(&created, outcome)
}

/// Splits a list of snapshots at its commas, if all of its items exist and the whole does not.
fn split_names(volume: &Target, list: String, output: &Output) -> Result<Vec<String>> {
    if !list.contains(',') {
        return Ok(vec![list]);
    }

    let snapshots = volume.call(&ListSnapshots {}, output)?.snapshots;
    let exists = |name: &str| snapshots.iter().any(|snapshot| snapshot.name == name);
    if exists(&list) || !list.split(',').all(exists) {
        return Ok(vec![list]);
    }
    Ok(list.split(',').map(str::to_owned).collect())
}

pub(super) fn snapshot(verb: SnapshotVerb, output: &Output) -> Result<()> {
    let select_volume =
        |target: MountOrVolume| Target::of_volume_or_path(target.mountpoint, target.volume);
    match verb {
        SnapshotVerb::Create { name, mountpoint, path, volume } => {
            create(name, mountpoint, path, volume, output)?;
        }
        SnapshotVerb::Ls { target } => {
            let list = select_volume(target)?.call(&ListSnapshots {}, output)?;
            if list.snapshots.is_empty() {
                output.lines(&list, &[]);
                output.note("no snapshots; create one with `cairn snapshot create`");
            } else {
                output.lines(&list, &table(&list.snapshots));
            }
        }
        SnapshotVerb::Show { name, target } => {
            let details = select_volume(target)?.call(&ShowSnapshot { name }, output)?;
            let Snapshot { name, created, path, files, directories, bytes, .. } = &details.snapshot;
            let directories = counted(*directories, "directory", "directories");
            let lines = [
                format!("Snapshot \"{name}\" of {path}, created {}.", local_time(created)),
                format!("It holds {directories}, {}.", describe_size(*files, *bytes)),
                format!("Removing it would free at least {}.", ByteSize(details.exclusive_bytes)),
            ];
            output.lines(&details, &lines);
            if let Some(warning) = details.snapshot.warning() {
                output.note(&format!("warning: {warning}"));
            }
        }
        SnapshotVerb::Rm { name, target } => {
            let volume = select_volume(target)?;
            for name in split_names(&volume, name, output)? {
                output.report(&volume.call(&RemoveSnapshot { name }, output)?)?;
            }
        }
        SnapshotVerb::Hold { name, target } => {
            let request = HoldSnapshot { name, held: true };
            output.report(&select_volume(target)?.call(&request, output)?)?;
        }
        SnapshotVerb::Release { name, target } => {
            let request = HoldSnapshot { name, held: false };
            output.report(&select_volume(target)?.call(&request, output)?)?;
        }
        SnapshotVerb::Restore { name, path, to: destination, volume } => {
            let TargetPath { target, path: to } = Target::of_destination(&destination, volume)?;
            let path = path.unwrap_or_default().as_os_str().as_bytes().to_vec();
            output.report(&target.call(&RestoreSnapshot { name, path, to }, output)?)?;
        }
    }

    Ok(())
}
