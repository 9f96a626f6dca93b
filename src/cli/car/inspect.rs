//! `cairn car`: lists, verifies and extracts archives without a volume.
//!
//! This module lists an archive's sections and verifies them; `extract` handles files.

use std::io::{BufWriter, IsTerminal, Seek, Write};
use std::path::{Path, PathBuf};

use cairnfs_archive::{Decompressed, Tolerance};
use cairnfs_base::content::car::CarReader;
use cairnfs_base::types::counted;
use cairnfs_base::types::error::{Result, failed, usage};
use clap::Subcommand;
use serde::Serialize;

use super::extract::{ExtractArguments, extract, list_paths};
use super::files::archive_failure;
use super::read::{Inputs, open};
use crate::cli::output::Output;
use crate::cli::output::file::failure;

/// Size in bytes above which a listing spills to a temporary file.
const MAX_LISTING_MEMORY_BYTES: usize = 16 << 20;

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
    /// CIDs of blocks that are under no root.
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
        if self.roots.is_empty() {
            lines
                .push("It names no root, so missing blocks cannot be detected; use --root.".into());
        }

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

/// Lists the archive's sections. The listing is spooled to a temporary file because it can exceed
/// memory, and a damaged archive must not print a partial listing.
fn list(file: &Path, output: &Output) -> Result<()> {
    let read_failure = |error| archive_failure(file, &Decompressed::classify(error, 0).into());
    let input = Decompressed::open(open(file)?).map_err(|e| failure(file, e))?;
    let mut reader = CarReader::new(input).map_err(read_failure)?.with_padding();
    let mut listing = BufWriter::new(tempfile::spooled_tempfile(MAX_LISTING_MEMORY_BYTES));
    let mut append = |text: std::fmt::Arguments<'_>| listing.write_fmt(text).map_err(failed);
    let is_json = output.is_json();
    let mut separator = "";
    if is_json {
        append(format_args!("["))?;
    } else if std::io::stdout().is_terminal() {
        // Scripts read the listing from a pipe, so only a terminal gets a header.
        append(format_args!("{:59} {:>12} {:>9}\n", "CID", "OFFSET", "BYTES"))?;
    }

    while let Some(section) = reader.next_section().map_err(read_failure)? {
        let cid = section.cid.to_string();
        let offset = section.offset;
        let bytes = section.data.len();
        if is_json {
            let row = serde_json::to_string(&SectionRow { bytes, cid, offset }).map_err(failed)?;
            append(format_args!("{separator}{row}"))?;
            separator = ",";
        } else {
            append(format_args!("{cid} {offset:>12} {bytes:>9}\n"))?;
        }
    }

    if is_json {
        append(format_args!("]\n"))?;
    }

    print_listing(listing.into_inner().map_err(failed)?)
}

/// Copies a finished listing to standard output. A reader that stops early, such as `head`, is not
/// an error.
fn print_listing(mut listing: tempfile::SpooledTempFile) -> Result<()> {
    listing.rewind()?;
    match std::io::copy(&mut listing, &mut std::io::stdout().lock()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(failed(format!("standard output: {error}")))
        }
        _ => Ok(()),
    }
}

fn verify(inputs: &Inputs<'_>, output: &Output) -> Result<()> {
    let loaded = inputs.read(Tolerance::Nothing, None, output)?;
    let archive = &loaded.archive;
    let summary = Verification {
        version: archive.header().version,
        blocks: archive.blocks(),
        roots: archive.wide_roots().iter().map(ToString::to_string).collect(),
        duplicates: archive.duplicates,
        indexed: archive.indexed,
        extra: archive.extra.iter().map(ToString::to_string).collect(),
    };
    output.lines(&summary, &summary.lines());
    Ok(())
}

pub(in crate::cli) fn car(verb: &CarVerb, output: &Output) -> Result<()> {
    match verb {
        CarVerb::Ls { files, paths: true, root } => {
            list_paths(&Inputs { files, roots: root }, output)
        }
        CarVerb::Ls { files, .. } => match files.as_slice() {
            [file] => list(file, output),
            _ => Err(usage("offsets are those of one archive; name only one, or add --paths")),
        },
        CarVerb::Extract(arguments) => extract(arguments, output),
        CarVerb::Verify { files, root } => verify(&Inputs { files, roots: root }, output),
    }
}

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum CarVerb {
    /// List the CID, offset and length of each block, or the paths of the files.
    Ls {
        /// Archive to read; `-` for standard input. With --paths, also several, or directories of them.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// List the files and directories, as `tar -t` does.
        #[arg(long)]
        paths: bool,
        /// List this CID instead of the roots that the archives name. May be repeated.
        #[arg(long, value_name = "CID", requires = "paths")]
        root: Vec<String>,
    },
    /// Write the files of archives to a directory, without a volume.
    ///
    /// Restores the attributes that `cairn export` has saved. From a damaged archive it extracts every
    /// intact file, names the others, and exits with 6.
    Extract(ExtractArguments),
    /// Verify block hashes and the index, and check that no block is missing.
    Verify {
        /// Archives to read as one, or directories of them; `-` for standard input.
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Check this CID instead of the roots that the archives name. May be repeated.
        #[arg(long, value_name = "CID")]
        root: Vec<String>,
    },
}
