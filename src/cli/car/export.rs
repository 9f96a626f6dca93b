//! `cairn export`: writes a CAR archive or Filecoin pieces.
//!
//! A CAR archive holds the blocks of a directory tree in one file. A Filecoin piece has a limited
//! size, so a large tree is spread over several pieces, which a manifest lists.
//!
//! This process opens the destination with the user's permissions, and passes its descriptor to the
//! volume, which writes the data.

use std::fs::File;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use cairnfs_archive::import_warning;
use cairnfs_archive::pieces::write::{MANIFEST_NAME, check_piece_size};
use cairnfs_base::runtime::Directory;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{ByteSize, counted};
use cairnfs_volume::config::MountConfig;
use cairnfs_volume::protocol::operations::archive::{
    Export, ExportPieces, ExportedBackend, MetadataLayout,
};
use clap::Args;

use super::files::{cid_line, salvage_outcome};
use crate::cli::client::{Target, TargetPath};
use crate::cli::output::file::{OutputFile, failure, open_parent};
use crate::cli::output::{Output, shown};

const DEFAULT_PIECE_SIZE: ByteSize = ByteSize(32 << 30);

#[derive(Debug, Args)]
#[command(after_help = "\
        Examples:\n  \
        cairn export ~/data/set -o set.car\n  \
        cairn export ~/data/set -o set.car.zst\n  \
        cairn export ~/data/set --plain -o - | ssh host 'ipfs dag import'\n  \
        cairn export ~/data/set --pieces pieces --piece-size 32GiB\n\n\
        An archive keeps modes, owners, times, ACLs, xattrs and hard links, unless it is --plain.")]
pub(in crate::cli) struct ExportArguments {
    /// Path in a mount (with --volume, relative to the volume root).
    path: PathBuf,
    /// Archive to write, which may be a link, a pipe or a device; `-` for standard output. It is
    /// compressed if the name ends in .zst or .gz.
    #[arg(short, long, required_unless_present = "pieces")]
    output: Option<PathBuf>,
    /// CAR format version: 1, or 2 (includes an index), which --metadata selects too [default: 1].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=2))]
    car_version: Option<u8>,
    /// Write only names and data, for an archive that goes to IPFS.
    #[arg(long, conflicts_with = "metadata")]
    plain: bool,
    /// Make the file metadata, a directory of Parquet tables, a second root of the archive.
    #[arg(long)]
    metadata: bool,
    /// Leave out the files that cannot be read, name them, and exit with 6. Reads everything twice.
    #[arg(long)]
    salvage: bool,
    /// Write Filecoin pieces and their manifest into this new or empty directory.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["output", "car_version", "metadata", "salvage"])]
    pieces: Option<PathBuf>,
    /// Largest padded size of a piece, a power of two [default: 32GiB].
    #[arg(long, value_name = "SIZE", conflicts_with = "output")]
    piece_size: Option<ByteSize>,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

pub(in crate::cli) fn export(arguments: ExportArguments, output: &Output) -> Result<()> {
    match &arguments.pieces {
        Some(dir) => {
            let ByteSize(piece_size) = arguments.piece_size.unwrap_or(DEFAULT_PIECE_SIZE);
            export_pieces(&arguments.path, dir, piece_size, arguments.volume, output)
        }
        None => export_car(arguments, output),
    }
}

/// Writes the tree at `path` into the new or empty directory `dir`, as Filecoin pieces of at most
/// `piece_size` padded bytes.
fn export_pieces(
    path: &Path,
    dir: &Path,
    piece_size: u64,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    check_piece_size(piece_size).map_err(usage)?;
    let TargetPath { target, path: path_in_volume } = Target::of_path_in(path, volume)?;
    let directory = match Directory::open(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            open_parent(dir).and_then(|_| Directory::create_all(dir, 0o777))
        }
        opened => opened,
    };

    let directory = directory.map_err(|error| failure(dir, error))?;
    if directory.itself().read_dir().map_err(|e| failure(dir, e))?.next().is_some() {
        return Err(usage(format!(
            "{} is not empty; give --pieces a new or empty directory",
            shown(dir)
        )));
    }

    let directory_file = File::open(directory.itself()).map_err(|e| failure(dir, e))?;
    let fd = directory_file.as_raw_fd();
    let exported = target.call(&ExportPieces { path: path_in_volume, fd, piece_size }, output)?;

    // Sync the whole filesystem, because the directory itself may be new and not yet durable.
    rustix::fs::syncfs(&directory_file).map_err(|error| failure(dir, error.into()))?;
    let pieces = counted(exported.pieces, "piece", "pieces");
    let padded = ByteSize(exported.padded_bytes);
    let lines = [
        format!(
            "Exported {} as {pieces} ({}, padded {padded}).",
            shown(path),
            ByteSize(exported.bytes)
        ),
        cid_line(&exported.cid),
        format!("Manifest: {}", shown(&dir.join(MANIFEST_NAME))),
    ];
    output.lines(&exported, &lines);
    Ok(())
}

/// Writes a tree as one archive, and then warns of anything that an import would not restore.
fn export_car(arguments: ExportArguments, output: &Output) -> Result<()> {
    let ExportArguments { path, car_version, plain, metadata, salvage, volume, .. } = arguments;
    let layout = match (plain, metadata) {
        (true, _) => MetadataLayout::Omitted,
        (_, true) => MetadataLayout::SecondRoot,
        _ => MetadataLayout::Leading,
    };

    let file = arguments.output.unwrap_or_default();
    let TargetPath { target, path: path_in_volume } = Target::of_path_in(&path, volume)?;
    let destination = OutputFile::open_archive(&file)?;
    let prints_summary = !destination.is_stdout();
    let size_remark = if destination.is_compressed() { " before compression" } else { "" };
    let exported = destination.write(|fd| {
        let request = Export::new(path_in_volume, fd, layout, car_version);
        target.call(&Export { salvage, ..request }, output)
    })?;

    if prints_summary {
        let size = format!("{}{size_remark}", ByteSize(exported.bytes));
        let blocks = counted(exported.blocks, "block", "blocks");
        let lines = [
            format!("Exported {} to {} ({size}, {blocks}).", shown(&path), shown(&file)),
            cid_line(&exported.cid),
        ];
        output.lines(&exported, &lines);
    }

    warn_of_import_limit(exported.blocks, output);
    if exported.unrestored_rules > 0 {
        output.note(&format!(
            "an import does not restore the tree's {}; `cairn backup` keeps them",
            counted(exported.unrestored_rules, "policy or quota", "policy and quota settings")
        ));
    }
    salvage_outcome(&exported.damaged, "exported", output)
}

/// Warns if a volume with default settings could not import an archive. Other programs can still
/// read it, so the export succeeds.
pub(in crate::cli) fn warn_of_import_limit(blocks: u64, output: &Output) {
    let ByteSize(default_memory) = MountConfig::default().memory_bytes;
    if let Some(warning) = import_warning(blocks, default_memory) {
        output.note(&format!("warning: {warning}"));
    }
}

/// Describes the archive that `cairn backend export` wrote to `file`.
pub(in crate::cli) fn describe_backend_export(
    exported: &ExportedBackend,
    file: &Path,
) -> Vec<String> {
    let ExportedBackend { id, cid, contents, blocks, bytes, .. } = exported;
    let files = counted(*contents, "file", "files");
    let blocks = counted(*blocks, "block", "blocks");
    let file = shown(file);
    let size = ByteSize(*bytes);
    vec![
        format!("Exported {files} of backend \"{id}\" to {file} ({size}, {blocks})."),
        cid_line(cid),
    ]
}
