//! `cairn car`: lists and verifies archives without a volume.

use std::fs::File;
use std::io::{BufReader, BufWriter, IsTerminal, Read, Seek, Write};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::Serialize;

use super::files::{archive_failure, archives_in, failure};
use crate::archive::{Allowance, Archive, Decompressed, Rereadable, Roots, Scanner};
use crate::cli::output::{Output, Progress};
use crate::content::car::CarReader;
use crate::protocol::handler::ProgressReport;
use crate::types::counted;
use crate::types::error::{Result, failed, usage};
use crate::types::input::cid::parse_cid;

/// Size in bytes above which a listing spills to a temporary file.
const LISTING_IN_MEMORY: usize = 16 << 20;

fn open(file: &Path) -> Result<Box<dyn Read>> {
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
fn list(file: &Path, output: &Output) -> Result<()> {
    let damaged = |error| archive_failure(file, &Decompressed::classify(error, 0).into());
    let input = Decompressed::open(open(file)?).map_err(|e| failure(file, e))?;
    let mut reader = CarReader::new(input).map_err(damaged)?.with_padding();
    let mut listing = BufWriter::new(tempfile::spooled_tempfile(LISTING_IN_MEMORY));
    let mut add = |text: std::fmt::Arguments<'_>| listing.write_fmt(text).map_err(failed);
    let (is_json, mut separator) = (output.is_json(), "");
    if is_json {
        add(format_args!("["))?;
    } else if std::io::stdout().is_terminal() {
        // Scripts read the listing from a pipe, so only a terminal gets a header.
        add(format_args!("{:59} {:>12} {:>9}\n", "CID", "OFFSET", "BYTES"))?;
    }
    while let Some(section) = reader.next_section().map_err(damaged)? {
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

fn verify(arguments: &[PathBuf], roots: &[String], output: &Output) -> Result<()> {
    let roots: Result<Vec<_>, _> = roots.iter().map(|text| parse_cid(text)).collect();
    let roots = roots.map_err(usage)?;
    let (files, spool) = (archives_in(arguments)?, tempfile::tempdir().map_err(failed)?);
    let mut scanner = Scanner::new(spool.path(), &Allowance::default());
    for file in &files {
        let total = std::fs::metadata(file).ok().filter(std::fs::Metadata::is_file);
        let total = total.map(|meta| meta.len());
        let report = ProgressReport { what: "bytes verified".into(), done: 0, total };
        let mut input = Measured { input: open(file)?, display: output.progress(), report };
        let added =
            scanner.add(&mut input, total.map(|_| Rereadable::Path(file.clone())), &mut |_| {});
        added
            .and_then(|()| if files.len() > 1 { scanner.require_intact() } else { Ok(()) })
            .map_err(|e| archive_failure(file, &e))?;
    }
    let roots = if roots.is_empty() { Roots::Declared } else { Roots::Given(&roots) };
    let archive = Archive::complete(scanner, roots)
        .and_then(|archive| archive.check_limits().map(|()| archive))
        .map_err(|e| {
            archive_failure(
                if let [only] = arguments { only } else { Path::new("the archives") },
                &e,
            )
        })?;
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
        CarVerb::Ls { file } => list(file, output),
        CarVerb::Verify { files, root } => verify(files, root, output),
    }
}

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum CarVerb {
    /// List the CID, offset and length of each block.
    Ls {
        /// Archive to read; `-` for standard input.
        file: PathBuf,
    },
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
