//! Reads and validates a whole archive before any of it is used.
//!
//! An [`Archive`] exists only once its blocks have been checked against their hashes and its DAG
//! has been walked. It then gives random access to the blocks through its *spool*: the archive's
//! own file if that can be reread, or else a temporary copy.

use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::content::car::CarHeader;
use cairnfs_base::content::{ContentError, inline_block};
use cairnfs_base::types::{Cid, WideCid};

use super::error::{ArchiveError, io_error};
use super::limits::{Allowance, DagStats};
use super::report::{IndexState, Report, Tolerance};
use super::scan::input::Interruptible;
use super::scan::preambles::LeadingMetadata;
use super::scan::sections::{Roots, Scanned, Scanner};
use super::scan::spool::Rereadable;

/// A validated archive: all blocks match their hashes and the DAG is complete.
pub struct Archive {
    scanned: Scanned,
    /// Number of sections that repeat an earlier block.
    pub duplicates: u64,
    /// The first 1,000 blocks that are unreachable from the roots.
    pub extra: Vec<Cid>,
    /// Whether the archive has an index, which has then been validated.
    pub indexed: bool,
}

/// Reads a whole archive and reports all its defects, continuing past damaged and missing blocks.
/// `progress` receives the number of sections read.
///
/// # Errors
/// `Car` for an invalid header, `Unusable` if there is no root, a hash function is unknown or the
/// block or path limit is exceeded, or `Io`. Damage after the header is returned in the report.
pub fn verify(
    input: &mut dyn Read,
    spool_dir: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<Report, ArchiveError> {
    let mut scanner = Scanner::new(spool_dir, &Allowance::default());
    scanner.add_stream(input, progress)?;
    Ok(scanner.finish(Roots::ToImport)?.report)
}

impl Archive {
    /// Reads, validates and spools an archive. `progress` receives the number of sections read.
    ///
    /// # Errors
    /// `Faulty` if anything is damaged or missing; otherwise the same as [`verify`].
    pub fn read(
        input: &mut dyn Read,
        spool_dir: &Path,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Self, ArchiveError> {
        let mut scanner = Scanner::new(spool_dir, &Allowance::default());
        scanner.add_stream(input, progress)?;
        Self::complete(scanner, Roots::ToImport)
    }

    /// Like [`Archive::read`], but rereads a regular file in place instead of spooling it.
    ///
    /// # Errors
    /// Same as [`Archive::read`].
    pub fn read_file(
        input: File,
        spool_dir: &Path,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Self, ArchiveError> {
        Self::read_within(input, spool_dir, &Allowance::default(), Tolerance::Nothing, progress)
    }

    /// Like [`Archive::read_file`], with an `allowance` that also applies to all later use of the
    /// archive.
    pub fn read_within(
        mut file: File,
        spool_dir: &Path,
        allowance: &Allowance,
        tolerance: Tolerance,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Self, ArchiveError> {
        let is_rereadable = file.metadata()?.is_file() && file.stream_position()? == 0;
        let source_file =
            if is_rereadable { Some(Rereadable::Open(Arc::new(file.try_clone()?))) } else { None };
        let mut scanner = Scanner::new(spool_dir, allowance).tolerating(tolerance);
        scanner.add(&mut Interruptible { file, allowance }, source_file, progress)?;
        Self::complete(scanner, Roots::ToImport)
    }

    /// Combines the archives that `scanner` has read. Fails for a defect that it does not tolerate.
    pub fn complete(scanner: Scanner, roots: Roots<'_>) -> Result<Self, ArchiveError> {
        let scanned = scanner.finish(roots)?;
        if !scanned.tolerance.accepts(&scanned.report) {
            return Err(ArchiveError::Faulty(Box::new(scanned.report)));
        }

        let Report { duplicates, extra, index, .. } = &scanned.report;
        Ok(Self {
            duplicates: duplicates.count,
            extra: extra.listed.iter().map(|finding| finding.cid).collect(),
            indexed: *index == IndexState::Good,
            scanned,
        })
    }

    /// Describes the defects that were tolerated, if any.
    pub fn warning(&self) -> Option<String> {
        let report = &self.scanned.report;
        if !report.has_all_data() {
            return Some(format!("the archive is damaged: {report}"));
        }
        match &report.index {
            IndexState::Bad(reason) => {
                Some(format!("the archive's index is not usable, and is not needed: {reason}"))
            }
            IndexState::Absent | IndexState::Good => None,
        }
    }

    /// Returns whether damage is tolerated, so that a walk of the tree skips the entries that it
    /// cannot create.
    pub(super) fn salvages(&self) -> bool {
        self.scanned.tolerance == Tolerance::Damage
    }

    /// Returns the roots of the subtrees whose parent directory was lost.
    pub(super) fn orphans(&self) -> &[Cid] {
        &self.scanned.orphans
    }

    /// Returns whether a block is inline, or is stored and reachable from a root.
    pub fn has(&self, id: &Cid) -> bool {
        inline_block(id).is_some()
            || self.scanned.block_table.get(id).is_some_and(|entry| entry.reached)
    }

    /// Returns the roots as the archive encodes them, including inline CIDs too long for a [`Cid`].
    pub fn wide_roots(&self) -> &[WideCid] {
        &self.scanned.roots
    }

    pub(super) fn leading_metadata(&self) -> LeadingMetadata {
        self.scanned.leading_metadata
    }

    /// Returns the roots that the headers name, even if others were selected.
    pub(super) fn declared_roots(&self) -> &[WideCid] {
        &self.scanned.declared_roots
    }

    /// Returns whether the tree's metadata precedes it, as in a default export.
    pub fn has_leading_metadata(&self) -> bool {
        matches!(self.leading_metadata(), LeadingMetadata::Tables(_))
    }

    /// Returns the CID by which the archive links to a block. It differs from `id` only for an
    /// inline CID that is too long for a [`Cid`], which the scan has replaced by a hashed one.
    pub(super) fn original_cid(&self, id: &Cid) -> WideCid {
        let inline = self.scanned.block_table.inline(id);
        inline.and_then(|block| WideCid::inline(id.codec(), block)).unwrap_or_else(|| (*id).into())
    }

    /// Fails if the archive expands beyond the import limits.
    pub fn check_limits(&self) -> Result<(), ArchiveError> {
        self.scanned.dag_stats.check()
    }

    pub(super) fn dag_stats(&self) -> &DagStats {
        &self.scanned.dag_stats
    }

    pub(super) fn allowance(&self) -> &Allowance {
        &self.scanned.allowance
    }

    /// Returns the archive's header.
    #[must_use]
    pub fn header(&self) -> &CarHeader {
        &self.scanned.header
    }

    /// Returns the findings of the validation.
    #[must_use]
    pub fn report(&self) -> &Report {
        &self.scanned.report
    }

    /// Returns the root CIDs.
    #[must_use]
    pub fn roots(&self) -> &[Cid] {
        &self.scanned.header.roots
    }

    /// Returns the number of distinct blocks.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.scanned.report.blocks
    }

    /// Returns the blocks of the roots' DAGs and of the metadata, in archive order. Identity blocks
    /// are omitted, because they need no storage.
    #[must_use]
    pub fn cids(&self) -> Vec<Cid> {
        let reachable = self.scanned.block_table.iter().filter(|entry| entry.reached);
        reachable.map(|entry| entry.key.cid()).collect()
    }

    /// Reads a block from the spool.
    ///
    /// # Errors
    /// `Missing` if the archive does not contain it; `Io`.
    pub fn load(&self, id: &Cid) -> Result<Bytes, ArchiveError> {
        self.scanned.allowance.proceed()?;
        self.scanned.block_table.load(&self.scanned.spool, id)?.ok_or(ArchiveError::Missing(*id))
    }

    /// Adapts [`Archive::load`] to the callbacks of `content`.
    pub fn load_node(&self, id: &Cid) -> Result<Bytes, ContentError> {
        self.load(id).map_err(|error| match error {
            ArchiveError::Missing(id) => ContentError::Missing(id),
            ArchiveError::Io(error) => ContentError::Io(error),
            other => io_error(&other),
        })
    }

    /// Returns a block's length without loading it.
    pub(super) fn block_len(&self, id: &Cid) -> Result<u64, ContentError> {
        let entry = self.scanned.block_table.get(id).ok_or(ContentError::Missing(*id))?;
        Ok(u64::from(entry.len))
    }

    /// Returns the temporary directory that was passed to [`Archive::read`].
    pub(super) fn spool_dir(&self) -> &Path {
        self.scanned.spool.dir()
    }
}
