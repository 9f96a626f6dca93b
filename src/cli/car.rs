//! `cairn export`, `cairn import` and `cairn car`: write, read and inspect CAR archives.

use std::fs::File;
use std::io::{BufReader, BufWriter, IsTerminal, Read, Seek, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::Serialize;

use super::client::Target;
use super::output::Output;
use crate::archive::{Archive, ArchiveError};
use crate::content::car::CarReader;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::operations::archive::{Export, Import};
use crate::runtime::Worker;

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
    output: &Output,
) -> Result<(), Failure> {
    let (target, inner) = Target::of_path(path)?;
    let export = |fd| target.call(&Export { path: inner, fd, version, metadata }, output);
    write_archive(file, &["path", "cid", "blocks", "bytes"], export, output)
}

/// Exports to a temporary file next to `file` and renames it on success, so a failed export leaves
/// no partial archive. `export` writes to the descriptor that it receives.
pub(super) fn write_archive<T: Serialize>(
    file: &Path,
    fields: &[&str],
    export: impl FnOnce(i32) -> Result<T, Failure>,
    output: &Output,
) -> Result<(), Failure> {
    if file == Path::new("-") {
        // Standard output carries the archive, so no summary is printed.
        return to_stdout(export);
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
    let out = out.map_err(|e| failure(&temporary, e))?;
    match export(out.as_raw_fd()) {
        Ok(summary) => {
            std::fs::rename(&temporary, file).map_err(|e| failure(file, e))?;
            output.fields(&summary, fields);
            Ok(())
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

pub(super) fn import(file: &Path, dest: &Path, output: &Output) -> Result<(), Failure> {
    let (target, inner) = Target::of_path(dest)?;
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
    output.fields(&summary, &["path", "cid", "nodes", "blocks"]);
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

/// Lists the archive's sections. The listing is spooled to a temporary file because it can exceed
/// memory, and a damaged archive must not print a partial listing.
fn list(file: &Path, output: &Output) -> Result<(), Failure> {
    let mut reader = CarReader::new(open(file)?).map_err(|e| archive_failure(file, &e.into()))?;
    let mut listing = BufWriter::new(tempfile::spooled_tempfile(LISTING_IN_MEMORY));
    let mut add = |text: std::fmt::Arguments<'_>| listing.write_fmt(text).map_err(failed);
    let (is_json, mut separator) = (output.is_json(), "");
    if is_json {
        add(format_args!("["))?;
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
            let mut bar = output.progress();
            let archive = Archive::read(&mut open(file)?, spool.path(), &mut |done| {
                bar.show(&crate::protocol::handler::ProgressReport {
                    what: "blocks".into(),
                    done,
                    total: None,
                });
            })
            .and_then(|archive| archive.check_limits().map(|()| archive))
            .map_err(|e| archive_failure(file, &e))?;
            bar.clear();
            let summary = Verification {
                version: archive.header().version,
                blocks: archive.blocks(),
                roots: archive.roots().iter().map(ToString::to_string).collect(),
                duplicates: archive.duplicates,
                indexed: archive.indexed,
                extra: archive.extra.iter().map(ToString::to_string).collect(),
            };
            output.fields(
                &summary,
                &["version", "blocks", "roots", "duplicates", "extra", "indexed"],
            );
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
