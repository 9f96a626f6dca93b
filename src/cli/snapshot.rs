//! `cairn snapshot`: creates, lists, removes and restores snapshots.

use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use clap::Subcommand;

use super::args::target::MountOrVolume;
use super::client::Target;
use super::output::Output;
use crate::protocol::failure::Failure;
use crate::protocol::operations::snapshot::{
    CreateSnapshot, ListSnapshots, RemoveSnapshot, RestoreSnapshot, ShowSnapshot, Snapshot,
};
use crate::types::ByteSize;

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotVerb {
    /// Take a snapshot of a directory, including names, attributes and file content.
    #[command(
        after_help = "Examples:\n  cairn snapshot create before-upgrade --path ~/data\n  cairn snapshot create --path ~/data/thesis     (named after the current time)\n  cairn snapshot create --volume ~/volume     (the whole volume)\n\nA snapshot copies no data. It is readable at MOUNT/.snapshots/NAME, which `ls` and `cp -a` of the mount do not show."
    )]
    Create {
        /// Snapshot name (default: derived from the current time).
        name: Option<String>,
        /// Directory in a mount; the mountpoint selects the whole volume.
        #[arg(long, conflicts_with = "volume")]
        path: Option<PathBuf>,
        /// Volume directory.
        #[arg(long)]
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
        /// Snapshot name.
        name: String,
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Restore all or part of a snapshot to a new path.
    #[command(
        after_help = "Examples:\n  cairn snapshot restore before-upgrade --to ~/data/as-it-was\n  cairn snapshot restore before-upgrade thesis/letter.txt --to ~/data/letter-old.txt\n\nNothing is replaced: DEST must not exist. No data is copied."
    )]
    Restore {
        /// Snapshot name.
        name: String,
        /// Path to restore, relative to the snapshot's root (default: the whole snapshot).
        path: Option<PathBuf>,
        /// Destination in the mount; must not exist.
        #[arg(long, value_name = "DEST")]
        to: PathBuf,
    },
}

fn describe(snapshot: &Snapshot) -> String {
    let Snapshot { created, name, path, files, bytes, .. } = snapshot;
    format!("{created}  {name}  {path}  {files} files, {}", ByteSize(*bytes))
}

const FIELDS: [&str; 6] = ["name", "created", "path", "files", "directories", "bytes"];

pub(super) fn snapshot(verb: SnapshotVerb, output: &Output) -> Result<(), Failure> {
    let find = |target: MountOrVolume| Target::of_volume_or_path(target.mountpoint, target.volume);
    match verb {
        SnapshotVerb::Create { name, path, volume } => {
            let (target, path) = match path {
                Some(path) => Target::of_path(&path)?,
                None => (Target::of_volume(volume)?, Vec::new()),
            };
            let response = target.call(&CreateSnapshot { name, path }, output)?;
            output.fields(&response, &FIELDS);
        }
        SnapshotVerb::Ls { target } => {
            let response = find(target)?.call(&ListSnapshots {}, output)?;
            let all = &response.snapshots;
            output.lines(&response, &all.iter().map(describe).collect::<Vec<_>>());
            if all.is_empty() {
                output.note("no snapshots; create one with `cairn snapshot create`");
            }
        }
        SnapshotVerb::Show { name, target } => {
            let response = find(target)?.call(&ShowSnapshot { name }, output)?;
            output.fields(&response, &[&FIELDS[..], &["alone_bytes"]].concat());
        }
        SnapshotVerb::Rm { name, target } => {
            let response = find(target)?.call(&RemoveSnapshot { name }, output)?;
            output.fields(&response, &["removed"]);
        }
        SnapshotVerb::Restore { name, path, to } => {
            let (target, to) = Target::of_path(&to)?;
            let path = path.unwrap_or_default().as_os_str().as_bytes().to_vec();
            let response = target.call(&RestoreSnapshot { name, path, to }, output)?;
            output.fields(&response, &["path", "files", "directories", "bytes"]);
        }
    }
    Ok(())
}
