//! `cairn export`, `cairn import` and `cairn car`: write, read and inspect CAR archives.

use std::fs::File;
use std::io::{BufReader, BufWriter, IsTerminal, Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::Serialize;

use super::client::Target;
use super::output::{Output, Progress, shown};
use crate::archive::{Archive, ArchiveError};
use crate::content::car::CarReader;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::ProgressReport;
use crate::protocol::operations::archive::{Export, ExportedBackend, Import};
use crate::runtime::Worker;
use crate::types::{ByteSize, counted};

/// Size in bytes above which a listing spills to a temporary file.
const LISTING_IN_MEMORY: usize = 16 << 20;

fn failure(path: &Path, error: std::io::Error) -> Failure {
    let missing = error.kind() == std::io::ErrorKind::NotFound;
    let code = if missing { ErrorCode::NotFound } else { ErrorCode::Failed };
    Failure::new(code, format!("{}: {error}", path.display()))
}

fn archive_failure(path: &Path, error: &ArchiveError) -> Failure {
    let code = if error.is_damage() { ErrorCode::Damaged } else { ErrorCode::Failed };
    Failure::new(code, format!("{}: {error}", path.display()))
}

pub(super) fn export(
    path: &Path,
    file: &Path,
    version: u8,
    metadata: bool,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<(), Failure> {
    let (target, inner) = Target::of_path_in(path, volume)?;
    let export = |fd| target.call(&Export { path: inner, fd, version, metadata }, output);
    if let Some(exported) = export_to(file, export)? {
        let (size, blocks) =
            (ByteSize(exported.bytes), counted(exported.blocks, "block", "blocks"));
        let lines = [
            format!("Exported {} to {} ({size}, {blocks}).", shown(path), shown(file)),
            format!("Root CID: {}", exported.cid),
        ];
        output.lines(&exported, &lines);
        if exported.unrestored_rules > 0 {
            output.note(&format!(
                "an import does not restore the tree's {}; `cairn backup` keeps them",
                counted(exported.unrestored_rules, "policy or quota", "policy and quota settings")
            ));
        }
    }
    Ok(())
}

/// Describes the archive that `cairn backend export` wrote to `file`.
pub(super) fn describe_backend_export(exported: &ExportedBackend, file: &Path) -> Vec<String> {
    let ExportedBackend { id, cid, contents, blocks, bytes, .. } = exported;
    let (files, blocks) =
        (counted(*contents, "file", "files"), counted(*blocks, "block", "blocks"));
    let (file, size) = (shown(file), ByteSize(*bytes));
    vec![
        format!("Exported {files} of backend \"{id}\" to {file} ({size}, {blocks})."),
        format!("Root CID: {cid}"),
    ]
}

/// Exports to a temporary file next to `file` and renames it on success, so a failed export leaves
/// no partial archive. `export` writes to the descriptor that it receives. Returns the summary to
/// print, if any.
pub(super) fn export_to<T>(
    file: &Path,
    export: impl FnOnce(i32) -> Result<T, Failure>,
) -> Result<Option<T>, Failure> {
    if file == Path::new("-") {
        // Standard output carries the archive, so no summary is printed.
        return to_stdout(export).map(|()| None);
    }
    if file.symlink_metadata().is_ok_and(|meta| meta.is_dir()) {
        return Err(failed(format!("{} is a directory; give -o a file name", shown(file))));
    }
    let mut temporary = file.as_os_str().to_owned();
    temporary.push(".partial");
    let temporary = PathBuf::from(temporary);
    // The archive may contain private files. Remove any leftover file, which would keep its old
    // mode.
    let out = match std::fs::remove_file(&temporary) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => File::options().write(true).create_new(true).mode(0o600).open(&temporary),
    };
    let out = out.map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => Failure::new(
            ErrorCode::NotFound,
            format!("cannot write {}: its directory does not exist", shown(file)),
        ),
        _ => failure(&temporary, error),
    })?;
    match export(out.as_raw_fd()) {
        Ok(summary) => {
            std::fs::rename(&temporary, file).map_err(|e| failure(file, e))?;
            Ok(Some(summary))
        }
        Err(error) => {
            std::fs::remove_file(&temporary).map_err(|e| failure(&temporary, e))?;
            Err(error)
        }
    }
}

/// Exports to standard output through a pipe. The daemon reopens the descriptors it is given, which
/// would lose the file offset of a redirected stream (`>> all.car`).
fn to_stdout<T>(export: impl FnOnce(i32) -> Result<T, Failure>) -> Result<(), Failure> {
    if std::io::stdout().is_terminal() {
        let text = "cannot write an archive to a terminal; use -o FILE or a pipe";
        return Err(Failure::new(ErrorCode::Usage, text));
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

pub(super) fn import(
    file: &Path,
    dest: &Path,
    volume: Option<PathBuf>,
    output: &Output,
) -> Result<(), Failure> {
    let (target, inner) = Target::of_path_in(dest, volume)?;
    let summary = if file == Path::new("-") {
        let (from, mut to) = std::io::pipe().map_err(failed)?;
        // The thread is not joined: it stops at end of input or when the process exits.
        let copy = move || std::io::copy(&mut std::io::stdin().lock(), &mut to);
        Worker::new("cairn-stdin").spawn(copy).map_err(failed)?;
        target.call(&Import { path: inner, fd: from.as_raw_fd() }, output)?
    } else {
        let input = File::open(file).map_err(|e| failure(file, e))?;
        target.call(&Import { path: inner, fd: input.as_raw_fd() }, output)?
    };
    let nodes = counted(summary.nodes, "file or directory", "files and directories");
    let mut lines = vec![format!("Imported {nodes} to {}.", shown(dest))];
    lines.extend(summary.cid.as_ref().map(|cid| format!("Root CID: {cid}")));
    output.lines(&summary, &lines);
    Ok(())
}

fn open(file: &Path) -> Result<Box<dyn Read>, Failure> {
    if file == Path::new("-") {
        return Ok(Box::new(std::io::stdin()));
    }
    Ok(Box::new(BufReader::with_capacity(1 << 20, File::open(file).map_err(|e| failure(file, e))?)))
}

/// A row of `cairn car ls --json`. The fields are sorted, like the keys of all JSON output.
#[derive(Serialize)]
struct SectionRow {
    bytes: usize,
    cid: String,
    offset: u64,
}

/// The output of `cairn car verify`.
#[derive(Serialize)]
struct Verification {
    version: u8,
    blocks: u64,
    roots: Vec<String>,
    duplicates: u64,
    indexed: bool,
    extra: Vec<String>,
}

impl Verification {
    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "The archive is intact: CAR version {}, {}, {}.",
            self.version,
            counted(self.blocks, "block", "blocks"),
            if self.indexed { "with an index" } else { "no index" }
        )];
        lines.extend(self.roots.iter().map(|root| format!("Root CID: {root}")));
        if self.duplicates > 0 {
            let count = counted(self.duplicates, "duplicate block", "duplicate blocks");
            lines.push(format!("It has {count}."));
        }
        if let Some(first) = self.extra.first() {
            lines.push(format!("It has blocks that are under no root, such as {first}."));
        }
        lines
    }
}

/// A reader that shows how much has been read.
struct Measured {
    input: Box<dyn Read>,
    display: Progress,
    report: ProgressReport,
}

impl Read for Measured {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.report.done += count as u64;
        self.display.show(&self.report);
        Ok(count)
    }
}

/// Lists the archive's sections. The listing is spooled to a temporary file because it can exceed
/// memory, and a damaged archive must not print a partial listing.
fn list(file: &Path, output: &Output) -> Result<(), Failure> {
    let mut reader = CarReader::new(open(file)?).map_err(|e| archive_failure(file, &e.into()))?;
    let mut listing = BufWriter::new(tempfile::spooled_tempfile(LISTING_IN_MEMORY));
    let mut add = |text: std::fmt::Arguments<'_>| listing.write_fmt(text).map_err(failed);
    let (is_json, mut separator) = (output.is_json(), "");
    if is_json {
        add(format_args!("["))?;
    } else if std::io::stdout().is_terminal() {
        // Scripts read the listing from a pipe, so only a terminal gets a header.
        add(format_args!("{:59} {:>12} {:>9}\n", "CID", "OFFSET", "BYTES"))?;
    }
    while let Some(section) = reader.next_section().map_err(|e| archive_failure(file, &e.into()))? {
        let (cid, offset, bytes) = (section.cid.to_string(), section.offset, section.data.len());
        if is_json {
            let row = serde_json::to_string(&SectionRow { bytes, cid, offset }).map_err(failed)?;
            add(format_args!("{}{row}", std::mem::replace(&mut separator, ",")))?;
        } else {
            add(format_args!("{cid} {offset:>12} {bytes:>9}\n"))?;
        }
    }
    if is_json {
        add(format_args!("]\n"))?;
    }
    let mut listing = listing.into_inner().map_err(failed)?;
    listing.rewind().map_err(failed)?;
    match std::io::copy(&mut listing, &mut std::io::stdout().lock()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(failed(format!("standard output: {error}")))
        }
        _ => Ok(()),
    }
}

pub(super) fn car(verb: &CarVerb, output: &Output) -> Result<(), Failure> {
    match verb {
        CarVerb::Ls { file } => list(file, output)?,
        CarVerb::Verify { file } => {
            let spool = tempfile::tempdir().map_err(failed)?;
            let total = std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file);
            let total = total.map(|meta| meta.len());
            let report = ProgressReport { what: "bytes verified".into(), done: 0, total };
            let mut input = Measured { input: open(file)?, display: output.progress(), report };
            let archive = Archive::read(&mut input, spool.path(), &mut |_| {})
                .and_then(|archive| archive.check_limits().map(|()| archive))
                .map_err(|e| archive_failure(file, &e))?;
            drop(input);
            let summary = Verification {
                version: archive.header().version,
                blocks: archive.blocks(),
                roots: archive.roots().iter().map(ToString::to_string).collect(),
                duplicates: archive.duplicates,
                indexed: archive.indexed,
                extra: archive.extra.iter().map(ToString::to_string).collect(),
            };
            output.lines(&summary, &summary.lines());
        }
    }
    Ok(())
}

#[derive(Debug, Subcommand)]
pub(super) enum CarVerb {
    /// List the CID, offset and length of each block.
    Ls {
        /// Archive to read; `-` for standard input.
        file: PathBuf,
    },
    /// Verify block hashes and the index, and check that no block is missing.
    Verify {
        /// Archive to read; `-` for standard input.
        file: PathBuf,
    },
}
