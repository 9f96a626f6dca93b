//! Reads archives in this process, without a volume.
//!
//! Several archives are read as one, because the blocks of a tree may be spread over them. Every
//! block is hashed as it is read, and the result is checked against the root CIDs.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use cairnfs_archive::{Allowance, Archive, ArchiveError, Rereadable, Roots, Scanner, Tolerance};
use cairnfs_base::runtime::raise_descriptor_limit;
use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::input::cid::parse_cid;
use cairnfs_volume::protocol::handler::ProgressReport;
use tempfile::TempDir;

use super::files::{archive_failure, archives_in};
use crate::cli::output::file::{failure, private_temporary_directory};
use crate::cli::output::{Output, Progress};

const READ_BUFFER_BYTES: usize = 1 << 20;

/// Opens an archive for reading. `-` is standard input.
pub(super) fn open(file: &Path) -> Result<Box<dyn Read>> {
    if file == Path::new("-") {
        return Ok(Box::new(std::io::stdin()));
    }
    let opened = File::open(file).map_err(|error| failure(file, error))?;
    Ok(Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, opened)))
}

/// A reader that shows how much has been read.
struct ProgressReader {
    input: Box<dyn Read>,
    display: Progress,
    report: ProgressReport,
}

impl Read for ProgressReader {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.report.done += count as u64;
        self.display.show(&self.report);
        Ok(count)
    }
}

/// The archives that a command names.
pub(super) struct Inputs<'i> {
    pub files: &'i [PathBuf],
    /// The values of `--root`.
    pub roots: &'i [String],
}

/// Archives that were read as one.
pub(super) struct LoadedArchives {
    pub archive: Archive,
    /// The scanner's temporary directory, which is deleted on drop.
    _spool: TempDir,
}

impl Inputs<'_> {
    /// Converts an error that concerns the input as a whole. It names the archive if there is only
    /// one.
    pub fn failure(&self, error: &ArchiveError) -> Error {
        let subject = if let [only] = self.files { only } else { Path::new("the archives") };
        archive_failure(subject, error)
    }

    /// Reads and hashes everything. Input that cannot be reread is copied to an unlinked file in
    /// `copy_dir`, or else in the temporary directory.
    pub fn read(
        &self,
        tolerance: Tolerance,
        copy_dir: Option<&Path>,
        output: &Output,
    ) -> Result<LoadedArchives> {
        let roots: Result<Vec<_>, _> = self.roots.iter().map(|text| parse_cid(text)).collect();
        let roots = roots.map_err(usage)?;
        let files = archives_in(self.files)?;
        let spool = private_temporary_directory("cairn-car-")?;
        let mut scanner = Scanner::new(spool.path(), &Allowance::default())
            .tolerating(tolerance)
            .copying_to(copy_dir.unwrap_or(spool.path()));
        if files.len() > 1 {
            // The copy of each compressed archive may stay open.
            raise_descriptor_limit();
        }

        for file in &files {
            let is_stdin = file == Path::new("-");
            let file_size = match std::fs::metadata(file) {
                Ok(metadata) if metadata.is_file() && !is_stdin => Some(metadata.len()),
                _ => None,
            };
            let report =
                ProgressReport { what: "bytes verified".into(), done: 0, total: file_size };
            let mut input =
                ProgressReader { input: open(file)?, display: output.progress(), report };

            // Only a regular file has a known size, and only such a file can be read again.
            let rereadable = file_size.map(|_| Rereadable::Path(file.clone()));
            scanner
                .add(&mut input, rereadable, &mut |_| {})
                .map_err(|e| archive_failure(file, &e))?;
            if files.len() > 1 {
                scanner.require_intact().map_err(|e| archive_failure(file, &e))?;
            }
        }

        let roots = match tolerance {
            _ if !roots.is_empty() => Roots::Given(&roots),
            // Only `cairn car verify` tolerates nothing. It checks the roots exactly as the headers
            // name them, and accepts an archive that names none.
            Tolerance::Nothing => Roots::Declared,
            Tolerance::Index | Tolerance::Damage => Roots::ToImport,
        };
        let archive = Archive::complete(scanner, roots)
            .and_then(|archive| archive.check_limits().map(|()| archive))
            .map_err(|error| self.failure(&error))?;
        Ok(LoadedArchives { archive, _spool: spool })
    }
}
