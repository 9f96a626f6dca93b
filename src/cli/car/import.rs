//! `cairn import`: creates a tree from one or more CAR archives.
//!
//! This process opens the archives with the user's permissions, and passes their descriptors to the
//! volume, which reads the data. Standard input, and an archive that lies in the same volume, are
//! passed through a pipe.

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::own_mount::copy_through_memory;
use cairnfs_base::runtime::{Mount, Worker};
use cairnfs_base::types::error::{ErrorCode, Result, failed, usage};
use cairnfs_base::types::{counted, printable};
use cairnfs_volume::protocol::operations::archive::Import;
use clap::Args;
use rustix::process::{Resource, getrlimit, setrlimit};

use super::files::{archives_in, salvage_outcome};
use crate::cli::client::{Target, TargetPath, is_same_directory};
use crate::cli::output::file::failure;
use crate::cli::output::{Output, print_stderr, shown};

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn import set.car ~/data/set\n  \
        ipfs dag export CID | cairn import - ~/data/set\n  \
        cairn import shards/ ~/data/set --root CID")]
pub(in crate::cli) struct ImportArguments {
    /// Archives to read as one, or directories of them; `-` for standard input. They may be
    /// compressed with zstd or gzip.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Destination in a mount (with --volume, relative to the volume root); must not exist.
    dest: PathBuf,
    /// Import this CID instead of the roots that the archives name. May be repeated.
    #[arg(long, value_name = "CID")]
    root: Vec<String>,
    /// Store the DAG as one CAR file with the DAG's CID, even if it has files.
    #[arg(long)]
    as_car: bool,
    /// Import the intact files of a damaged archive, name the others, and exit with 6.
    #[arg(long, conflicts_with = "as_car")]
    salvage: bool,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

/// Opens an archive, and returns a descriptor from which the daemon of `volume` may read it.
fn open_for_daemon(file: &Path, volume: &Path) -> Result<OwnedFd> {
    if file == Path::new("-") {
        return copy_to_pipe(std::io::stdin(), "standard input".to_owned());
    }
    let opened = File::open(file).map_err(|error| failure(file, error))?;
    let device = opened.metadata().map_err(|error| failure(file, error))?.dev();

    // A daemon must not hold a file in its own mount (`runtime::own_mount`).
    let is_mount_of_volume =
        |mount: Mount| mount.is_cairn() && is_same_directory(&mount.source, volume);
    if Mount::of_device(device).is_some_and(is_mount_of_volume) {
        return copy_to_pipe(opened, shown(file));
    }
    Ok(opened.into())
}

/// Copies `input` into a pipe on a new thread, and returns the pipe's read end. `name` identifies
/// the input in an error message.
fn copy_to_pipe(mut input: impl Read + Send + 'static, name: String) -> Result<OwnedFd> {
    let (reader, mut writer) = std::io::pipe()?;
    // The thread is not joined: it stops at end of input or when the process exits.
    // A broken pipe means that the import has ended. After any other failure, the import goes on
    // to report a truncated archive, so the cause is printed first.
    let copy = move || match copy_through_memory(&mut input, &mut writer) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            print_stderr(format_args!("cannot read {name}: {error}"));
        }
        _ => {}
    };
    Worker::new("cairn-input").run(copy)?;
    Ok(reader.into())
}

pub(in crate::cli) fn import(arguments: ImportArguments, output: &Output) -> Result<()> {
    let ImportArguments { files, dest, root: roots, as_car, salvage, volume } = arguments;
    let TargetPath { target, path } = Target::of_destination(&dest, volume)?;
    let files = archives_in(&files)?;
    if files.len() > 1 {
        // The daemon reads each archive through a descriptor of this process.
        let mut limit = getrlimit(Resource::Nofile);
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit).map_err(failed)?;
    }

    let inputs = files
        .iter()
        .map(|file| open_for_daemon(file, target.volume()))
        .collect::<Result<Vec<_>, _>>()?;
    let mut fds = inputs.iter().map(AsRawFd::as_raw_fd);
    let fd = fds.next().ok_or_else(|| usage("name an archive"))?;
    let request = Import { path, fd, more_fds: fds.collect(), roots, as_car, salvage };
    let summary = target.call(&request, output).map_err(|error| match error.code {
        ErrorCode::Damaged if !salvage && !as_car => {
            error.with_hint("--salvage imports the files that are intact, and names the others")
        }
        _ => error,
    })?;

    let nodes = counted(summary.nodes, "file or directory", "files and directories");
    let mut lines = vec![format!("Imported {nodes} to {}.", shown(&dest))];
    if summary.car_files > 0 {
        let dags = counted(
            summary.car_files,
            "DAG is stored as a CAR file",
            "DAGs are stored as CAR files",
        );
        lines.push(format!("{dags}; `cairn cid` and `cairn export` give the original CID."));
    }
    lines.extend(summary.cid.as_deref().map(super::files::cid_line));
    output.lines(&summary, &lines);

    for warning in &summary.warnings {
        output.note(&format!("warning: {}", printable(warning)));
    }
    if let Some(shortage) = &summary.waits {
        output.note(&format!("warning: {shortage} Keep the archive until `cairn sync` succeeds."));
    }
    salvage_outcome(&summary.damaged, "imported", output)
}
