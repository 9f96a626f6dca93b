//! `cairn export`: writes a CAR archive or Filecoin pieces.

use std::fs::File;
use std::io::{ErrorKind, IsTerminal, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;

use super::files::{cid_line, failure};
use crate::archive::import_warning;
use crate::archive::pieces::write::{MANIFEST_NAME, check_piece_size};
use crate::cli::client::Target;
use crate::cli::output::{Output, shown};
use crate::config::MountConfig;
use crate::protocol::operations::archive::{Export, ExportPieces, ExportedBackend};
use crate::runtime::{Directory, Worker, if_exists};
use crate::types::error::{Result, failed, not_found, usage};
use crate::types::{ByteSize, counted};

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  cairn export ~/data/set -o set.car\n  cairn export ~/data/set -o - --car-version 1 | ssh host 'ipfs dag import'\n  cairn export ~/data/set -o set.car --metadata     (includes modes, owners, times, xattrs and hard links)\n  cairn export ~/data/set --pieces pieces --piece-size 32GiB"
)]
pub(in crate::cli) struct ExportArguments {
    /// Path in a mount (with --volume, relative to the volume root).
    path: PathBuf,
    /// Archive to write; `-` for standard output.
    #[arg(short, long, required_unless_present = "pieces")]
    output: Option<PathBuf>,
    /// CAR format version: 1, or 2 (includes an index).
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=2))]
    car_version: u8,
    /// Include file metadata as Parquet tables under a second root.
    #[arg(long)]
    metadata: bool,
    /// Write Filecoin pieces and their manifest into this new or empty directory.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["output", "car_version", "metadata"])]
    pieces: Option<PathBuf>,
    /// Largest padded size of a piece, a power of two [default: 32GiB].
    #[arg(long, value_name = "SIZE", conflicts_with = "output")]
    piece_size: Option<ByteSize>,
    #[arg(from_global)]
    volume: Option<PathBuf>,
}

pub(in crate::cli) fn export(arguments: ExportArguments, output: &Output) -> Result<()> {
    let ExportArguments { path, output: file, car_version, metadata, pieces, piece_size, volume } =
        arguments;
    match (pieces, file) {
        (Some(dir), _) => {
            export_pieces(&path, &dir, piece_size.map_or(32 << 30, |size| size.0), volume, output)
        }
        (None, file) => {
            export_car(&path, &file.unwrap_or_default(), car_version, metadata, volume, output)
        }
    }
}

fn export_pieces(
    path: &Path,
    dir: &Path,
    piece_size: u64,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    check_piece_size(piece_size).map_err(usage)?;
    let (target, inner) = Target::of_path_in(path, volume)?;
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
    let opened = File::open(directory.itself()).map_err(|e| failure(dir, e))?;
    let done =
        target.call(&ExportPieces { path: inner, fd: opened.as_raw_fd(), piece_size }, output)?;
    let (pieces, padded) = (counted(done.pieces, "piece", "pieces"), ByteSize(done.padded_bytes));
    let lines = [
        format!(
            "Exported {} as {pieces} ({}, padded {padded}).",
            shown(path),
            ByteSize(done.bytes)
        ),
        cid_line(&done.cid),
        format!("Manifest: {}", shown(&dir.join(MANIFEST_NAME))),
    ];
    output.lines(&done, &lines);
    Ok(())
}

fn export_car(
    path: &Path,
    file: &Path,
    version: u8,
    metadata: bool,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<()> {
    let (target, inner) = Target::of_path_in(path, volume)?;
    let export = |fd| {
        let exported = target.call(&Export { path: inner, fd, version, metadata }, output)?;
        warn_of_import_limit(exported.blocks, output);
        Ok(exported)
    };
    if let Some(exported) = export_to(file, export)? {
        let (size, blocks) =
            (ByteSize(exported.bytes), counted(exported.blocks, "block", "blocks"));
        let lines = [
            format!("Exported {} to {} ({size}, {blocks}).", shown(path), shown(file)),
            cid_line(&exported.cid),
        ];
        output.lines(&exported, &lines);
        if !metadata {
            output.note(
                "the archive has no modes, owners or ACLs, so an import makes private files \
                 readable by all; --metadata keeps them, with times, xattrs and hard links",
            );
        }
        if exported.unrestored_rules > 0 {
            output.note(&format!(
                "an import does not restore the tree's {}; `cairn backup` keeps them",
                counted(exported.unrestored_rules, "policy or quota", "policy and quota settings")
            ));
        }
    }
    Ok(())
}

/// Warns if a volume with default settings could not import an archive. Other programs can still
/// read it, so the export succeeds.
pub(in crate::cli) fn warn_of_import_limit(blocks: u64, output: &Output) {
    if let Some(warning) = import_warning(blocks, MountConfig::default().memory_bytes.0) {
        output.note(&format!("warning: {warning}"));
    }
}

/// Describes the archive that `cairn backend export` wrote to `file`.
pub(in crate::cli) fn describe_backend_export(
    exported: &ExportedBackend,
    file: &Path,
) -> Vec<String> {
    let ExportedBackend { id, cid, contents, blocks, bytes, .. } = exported;
    let (files, blocks) =
        (counted(*contents, "file", "files"), counted(*blocks, "block", "blocks"));
    let (file, size) = (shown(file), ByteSize(*bytes));
    vec![
        format!("Exported {files} of backend \"{id}\" to {file} ({size}, {blocks})."),
        cid_line(cid),
    ]
}

/// Exports to a temporary file next to `file` and renames it on success, so a failed export leaves
/// no partial archive. `export` writes to the descriptor that it receives. Returns the summary to
/// print, if any.
pub(in crate::cli) fn export_to<T>(
    file: &Path,
    export: impl FnOnce(i32) -> Result<T>,
) -> Result<Option<T>> {
    if file == Path::new("-") {
        // Standard output carries the archive, so no summary is printed.
        return to_stdout(export).map(|()| None);
    }
    if file.symlink_metadata().is_ok_and(|meta| meta.is_dir()) {
        return Err(failed(format!("{} is a directory; give -o a file name", shown(file))));
    }
    let directory = open_parent(file).map_err(|error| match error.kind() {
        ErrorKind::NotFound => {
            not_found(format!("cannot write {}: its directory does not exist", shown(file)))
        }
        _ => failure(file, error),
    })?;

    let name = file.file_name().filter(|_| !file.as_os_str().as_bytes().ends_with(b"/"));
    let name = name.ok_or_else(|| failed(format!("{} is not a file name", shown(file))))?;
    let archive = directory.entry(name);
    let temporary = archive.with_added_extension("partial");
    let cannot_write = |error| failure(&file.with_added_extension("partial"), error);

    // The archive may contain private files. Remove any leftover file, which would keep its old
    // mode.
    if_exists(std::fs::remove_file(&temporary)).map_err(cannot_write)?;
    let out = File::options().write(true).create_new(true).mode(0o600).open(&temporary);
    let out = out.map_err(cannot_write)?;
    match export(out.as_raw_fd()) {
        Ok(summary) => {
            std::fs::rename(&temporary, archive).map_err(|e| failure(file, e))?;
            Ok(Some(summary))
        }
        Err(error) => {
            std::fs::remove_file(&temporary).map_err(cannot_write)?;
            Err(error)
        }
    }
}

fn open_parent(path: &Path) -> std::io::Result<Directory> {
    let path = std::path::absolute(path)?;
    Directory::open(path.parent().unwrap_or(&path))
}

/// Exports to standard output through a pipe. The daemon reopens the descriptors it is given, which
/// would lose the file offset of a redirected stream (`>> all.car`).
fn to_stdout<T>(export: impl FnOnce(i32) -> Result<T>) -> Result<()> {
    if std::io::stdout().is_terminal() {
        let text = "cannot write an archive to a terminal; use -o FILE or a pipe";
        return Err(usage(text));
    }
    let (mut from, to) = std::io::pipe().map_err(failed)?;
    let copy = Worker::new("cairn-stdout").spawn(move || {
        let mut out = std::io::stdout().lock();
        std::io::copy(&mut from, &mut out).and_then(|_| out.flush())
    });
    let copy = copy.map_err(failed)?;
    let exported = export(to.as_raw_fd());
    drop(to);
    let copied = copy.join().map_err(|_| failed("the output thread panicked"))?;
    exported?;
    copied.map_err(|e| failed(format!("standard output: {e}")))
}
