//! Reads the sections of one or more archives into one table of blocks.
//!
//! The [`Scanner`] checks each block against its hash, records where it is, and validates the index
//! of a `CARv2`. It then walks the DAG to find what is missing.
//!
//! Several archives are laid end to end in one space of offsets, which the [`Spool`] can read again
//! later. With [`Tolerance::Damage`], the scanner *salvages*: after the first damage, it searches
//! the rest of the file for intact sections.

use std::collections::HashSet;
use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::sync::Arc;

use cairnfs_base::content::car::search::{FoundSection, find_sections};
use cairnfs_base::content::car::{
    self, CarError, CarHeader, CarReader, IndexRow, ReadSection, varint_len,
};
use cairnfs_base::content::inline_block;
use cairnfs_base::types::{Cid, WideCid, cid};

use super::dag::DagScan;
use super::input::{Decompressed, ZeroFillingReader, is_bad_sector};
use super::orphans::find_orphans;
use super::preambles::{LeadingMetadata, Preambles};
use super::spool::{Rereadable, Spool};
use crate::block_index::BlockTable;
use crate::error::ArchiveError;
use crate::limits::{Allowance, DagStats};
use crate::pieces::descriptor::Descriptor;
use crate::report::{IndexState, Report, Tolerance};

/// The maximum number of roots in all archives together, which is also the limit for one header.
const MAX_ROOTS: usize = 1 << 18;

/// The roots whose DAGs must be complete in the archives.
#[derive(Clone, Copy)]
pub enum Roots<'r> {
    /// The roots that the headers name, if there are any.
    Declared,
    /// The roots that the headers name, of which there must be at least one. The root of a Filecoin
    /// piece is replaced by that of its whole tree.
    ToImport,
    /// The roots that the caller names, whatever the headers say.
    Given(&'r [WideCid]),
}

/// The blocks of the archives, and what was found about them.
pub struct Scanned {
    /// The first archive's header, with the roots of all.
    pub header: CarHeader,
    pub roots: Vec<WideCid>,
    /// The roots that the headers name, which the caller may have replaced.
    pub declared_roots: Vec<WideCid>,
    pub leading_metadata: LeadingMetadata,
    pub spool: Spool,
    pub(crate) block_table: BlockTable,
    pub report: Report,
    pub(crate) dag_stats: DagStats,
    pub allowance: Allowance,
    pub tolerance: Tolerance,
    /// The subtrees that a lost directory may have held. Only [`Tolerance::Damage`] looks for them.
    pub orphans: Vec<Cid>,
}

/// Reads archives one after another, and collects their blocks and their defects.
pub struct Scanner {
    first_header: Option<CarHeader>,
    archive_count: usize,
    /// The roots that the headers declare.
    roots: Vec<WideCid>,
    preambles: Preambles,
    spool: Spool,
    /// The offset in the spool of the next section, or of the next archive after the last one.
    next_offset: u64,
    block_table: BlockTable,
    report: Report,
    allowance: Allowance,
    tolerance: Tolerance,
}

impl Scanner {
    pub fn new(spool_dir: &Path, allowance: &Allowance) -> Self {
        Self {
            first_header: None,
            archive_count: 0,
            roots: Vec::new(),
            preambles: Preambles::default(),
            spool: Spool::new(spool_dir),
            next_offset: 0,
            block_table: BlockTable::default(),
            report: Report::default(),
            allowance: allowance.clone(),
            tolerance: Tolerance::Nothing,
        }
    }

    /// Sets the defects that do not make the archives unusable.
    #[must_use]
    pub fn tolerating(self, tolerance: Tolerance) -> Self {
        Self { tolerance, ..self }
    }

    /// Copies the input that cannot be reread to an unlinked file in `dir`.
    #[must_use]
    pub fn copying_to(mut self, dir: &Path) -> Self {
        dir.clone_into(&mut self.spool.copy_dir);
        self
    }

    /// Reads one archive, which may be compressed or padded. Damage after its header goes into the
    /// report. `progress` receives the number of sections read so far.
    ///
    /// `file` is the regular file behind `input`, if there is one. It saves copying the sections.
    pub fn add(
        &mut self,
        input: &mut dyn Read,
        file: Option<Rereadable>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), ArchiveError> {
        let mut input = Decompressed::open(input)?;
        // A compressed file does not have the sections at their offsets, so it cannot be reread.
        let file = if input.is_compressed { None } else { file };
        if self.tolerance != Tolerance::Damage {
            return self.read_sections(&mut input, file, progress).map(drop);
        }

        // The search after damage rereads bytes that the CAR reader has consumed, so a stream is
        // first copied to a file.
        let base = self.next_offset;
        let seekable_file;
        let stopped_early;
        if let Some(file) = file {
            seekable_file = file.open()?;
            stopped_early = self.read_sections(&mut input, Some(file), progress)?;
        } else {
            seekable_file = Arc::new(self.copy_decodable(&mut input)?);
            let copy = Rereadable::Open(Arc::clone(&seekable_file));
            stopped_early = self.read_sections(&mut &*seekable_file, Some(copy), progress)?;
        }
        if stopped_early { self.search_rest(&seekable_file, base) } else { Ok(()) }
    }

    /// Like [`Self::add`], for input that cannot be read a second time.
    pub(crate) fn add_stream(
        &mut self,
        input: &mut dyn Read,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), ArchiveError> {
        let file = None;
        self.add(input, file, progress)
    }

    /// Copies the input to a temporary file, up to the first damage in its compression.
    fn copy_decodable(&mut self, input: &mut Decompressed<'_>) -> Result<File, ArchiveError> {
        let mut copy = tempfile::tempfile_in(&self.spool.copy_dir)?;
        if let Err(error) = std::io::copy(input, &mut copy) {
            match Decompressed::classify(error.into(), copy.stream_position()?) {
                CarError::Io(error) => return Err(error.into()),
                damage => self.report.fault = Some(Box::new(damage.into())),
            }
        }
        copy.rewind()?;
        Ok(copy)
    }

    /// Adds the intact sections that follow the first damaged one. Its length may be wrong, so
    /// nothing says where the next one starts. The archive in `file` begins at offset `base`.
    fn search_rest(&mut self, file: &File, base: u64) -> Result<(), ArchiveError> {
        let start = self.next_offset;
        let Self { block_table, report, allowance, .. } = self;
        let input = ZeroFillingReader { file, position: start - base, allowance };
        let mut add_block = |FoundSection { block, offset, head_len }| {
            if block_table.len() >= allowance.blocks {
                return Err(allowance.too_many_blocks());
            }

            let len = block.data.len() as u32;
            report.sections += 1;
            if inline_block(&block.cid).is_none()
                && block_table.insert(&block.cid, start + offset, head_len as u8, len)
            {
                report.bytes += u64::from(len);
            }
            Ok(())
        };

        let is_read_to_end = find_sections(input, usize::MAX, &mut add_block)?;
        allowance.proceed()?;
        if !is_read_to_end {
            return Err(std::io::Error::other("cannot read the rest of the archive").into());
        }
        self.next_offset = start.max(base + file.metadata()?.len());
        Ok(())
    }

    /// Reads the header and the sections in order. Returns whether damage has stopped that, at the
    /// offset `self.next_offset`.
    fn read_sections(
        &mut self,
        input: &mut dyn Read,
        file: Option<Rereadable>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<bool, ArchiveError> {
        let reader = CarReader::new(input).map_err(|error| Decompressed::classify(error, 0))?;
        let mut reader = reader.with_padding();
        let base = self.next_offset;
        let is_salvaging = self.tolerance == Tolerance::Damage;
        let header = reader.header_of().clone();
        self.roots.extend_from_slice(reader.wide_roots());
        if self.roots.len() > MAX_ROOTS {
            let reason = format!("the archives have more than {MAX_ROOTS} roots (root limit)");
            return Err(ArchiveError::Unusable(reason));
        }

        self.spool.begin(base, reader.first_section(), file)?;
        self.next_offset += reader.first_section();
        let first_row = self.block_table.len() as usize;

        // Offsets of duplicate sections, which an index may refer to.
        let mut duplicate_offsets = HashSet::new();
        let earlier_sections = self.report.sections;
        let sections_result =
            self.read_until_damage(&mut reader, &header, &mut duplicate_offsets, progress)?;
        self.preambles.has_damaged_start |=
            sections_result.is_err() && self.report.sections == earlier_sections;

        // Checking the index rereads sections, so the spool must be flushed first.
        self.spool.flush()?;
        let result = sections_result.and_then(|()| {
            self.read_trailer(&mut reader, &header, base, first_row, &duplicate_offsets)
        });

        // If a damaged header declares too small a data size, the remaining sections are taken for
        // the index. A bad index may therefore also mean that sections were not read.
        let stopped_early = result.is_err() || matches!(self.report.index, IndexState::Bad(_));
        match result.map_err(|error| Decompressed::classify(error, self.next_offset - base)) {
            Ok(()) => {}
            Err(CarError::Io(error)) if is_salvaging && is_bad_sector(&error) => {
                self.report.fault = Some(Box::new(error.into()));
            }
            Err(CarError::Io(error)) => return Err(error.into()),
            Err(error) => self.report.fault = Some(Box::new(error.into())),
        }

        self.first_header.get_or_insert(header);
        self.archive_count += 1;
        self.allowance.proceed()?;
        Ok(stopped_early)
    }

    /// Adds the sections of one archive, and collects the offsets of its duplicates in
    /// `duplicate_offsets` if it has an index. The inner error is what has stopped the reading
    /// before the end.
    fn read_until_damage(
        &mut self,
        reader: &mut CarReader<impl Read>,
        header: &CarHeader,
        duplicate_offsets: &mut HashSet<u64>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Result<(), CarError>, ArchiveError> {
        let is_salvaging = self.tolerance == Tolerance::Damage;
        let earlier_sections = self.report.sections;
        loop {
            let read = match reader.next_unchecked() {
                Ok(Some(read)) => read,
                Ok(None) => return Ok(Ok(())),
                Err(error) => return Ok(Err(error)),
            };

            // A section that fails verification may have a wrong length too, so a salvage stops
            // here and searches for the next one.
            let section = &read.section;
            if is_salvaging && read.verdict == cid::Verdict::Mismatch {
                return Ok(Err(CarError::Mismatch { cid: section.cid, offset: section.offset }));
            }
            if is_salvaging && read.verdict == cid::Verdict::UnknownHash {
                let reason = format!("block {} uses an unknown hash function", section.cid);
                return Ok(Err(CarError::Malformed { offset: section.offset, reason }));
            }

            if self.report.sections == earlier_sections && read.verdict == cid::Verdict::Match {
                self.preambles.inspect(section)?;
            }

            let offset = self.next_offset;
            if self.block_table.len() + duplicate_offsets.len() as u64 >= self.allowance.blocks {
                return Err(self.allowance.too_many_blocks());
            }
            let is_duplicate = !self.add_section(&read)?;
            let has_index = header.index_offset != 0;
            if is_duplicate && has_index {
                duplicate_offsets.insert(offset);
            }
            progress(self.report.sections);
        }
    }

    /// Reads what follows the sections of a `CARv2`: its index, or bytes that belong to nothing.
    /// The archive begins at offset `base`, and its blocks at `first_row` of the block table.
    fn read_trailer(
        &mut self,
        reader: &mut CarReader<impl Read>,
        header: &CarHeader,
        base: u64,
        first_row: usize,
        duplicate_offsets: &HashSet<u64>,
    ) -> Result<(), CarError> {
        if header.version != 2 {
            return Ok(());
        }

        if header.index_offset == 0 {
            self.report.trailing_bytes += reader.drain()?;
        } else if self.report.damaged.is_empty() {
            let index =
                self.check_index(reader, base + header.data_offset, first_row, duplicate_offsets);
            // A good index must not hide the bad one of an earlier archive.
            if !matches!(self.report.index, IndexState::Bad(_)) {
                self.report.index = index;
            }
        }
        Ok(())
    }

    /// Fails if an archive that was added has a defect that is not tolerated.
    pub fn require_intact(&mut self) -> Result<(), ArchiveError> {
        if self.tolerance.accepts(&self.report) {
            return Ok(());
        }
        Err(ArchiveError::Faulty(Box::new(std::mem::take(&mut self.report))))
    }

    /// Records a section in the block table or the report. Returns false if it repeats an earlier
    /// block.
    fn add_section(&mut self, read: &ReadSection) -> Result<bool, ArchiveError> {
        let ReadSection { section, verdict, body } = read;
        let id = section.cid;
        let section_offset = Some(section.offset);
        let len = section.data.len();
        let offset = self.next_offset;
        let prefix_len = varint_len(body.len() as u64);
        self.next_offset += prefix_len + body.len() as u64;
        self.report.sections += 1;
        self.spool.append(body)?;

        match verdict {
            // An identity CID contains its own block, so it needs no entry. The reader replaces a
            // long identity CID with a hash, which shows here as a CID of a different length.
            cid::Verdict::Match
                if inline_block(&id).is_some() || id.encoded_len() + len != body.len() => {}
            cid::Verdict::Match => {
                let head_len = prefix_len as u8 + id.encoded_len() as u8;
                if !self.block_table.insert(&id, offset, head_len, len as u32) {
                    self.report.duplicates.push(id, section_offset, "");
                    return Ok(false);
                }
                self.report.bytes += len as u64;
            }
            cid::Verdict::Mismatch => {
                self.report.damaged.push(id, section_offset, "does not match its hash");
            }
            cid::Verdict::UnknownHash => {
                return Err(ArchiveError::Unusable(format!(
                    "block {id} uses an unknown hash function (0x{:x}), so it cannot be verified",
                    id.hash().code()
                )));
            }
        }

        Ok(true)
    }

    /// Validates an index: every row must point to a block with its hash, and every block from
    /// `first_row` on must have a row.
    fn check_index(
        &mut self,
        reader: &mut CarReader<impl Read>,
        data_offset: u64,
        first_row: usize,
        duplicate_offsets: &HashSet<u64>,
    ) -> IndexState {
        let spool = &self.spool;
        let block_table = &mut self.block_table;
        let mut check_row = |row: &IndexRow<'_>| {
            let offset = data_offset.saturating_add(row.offset);
            let bad_row_error = || {
                format!("an entry points to offset {offset}, where no block with its hash starts")
            };
            let id = spool.cid_at(offset).ok_or_else(bad_row_error)?;
            if let Some(block) = id.inline_block() {
                let row_matches =
                    block == row.digest && row.code.is_none_or(|code| code == cid::IDENTITY);
                return if row_matches { Ok(()) } else { Err(bad_row_error()) };
            }

            let id = id.narrow();
            if id.hash().digest() != row.digest
                || row.code.is_some_and(|code| code != id.hash().code())
            {
                return Err(bad_row_error());
            }

            // Data inside a block could be mistaken for a section.
            match block_table.find_mut(&id) {
                Some((_, entry))
                    if entry.offset == offset || duplicate_offsets.contains(&offset) =>
                {
                    entry.indexed = true;
                    Ok(())
                }
                _ => Err(bad_row_error()),
            }
        };

        let rows_result = match reader.index() {
            Ok(input) => car::read_index(input, &mut check_row),
            Err(error) => Err(error.to_string()),
        };
        if let Err(reason) = rows_result {
            return IndexState::Bad(reason);
        }

        match self.block_table.not_indexed(first_row) {
            Some(id) => IndexState::Bad(format!("block {id} is not indexed")),
            None => IndexState::Good,
        }
    }

    /// Returns the roots to import. Each piece is replaced by the root of its tree.
    fn roots_to_import(&self) -> Result<Vec<WideCid>, ArchiveError> {
        let load = |id: &Cid| self.block_table.load(&self.spool, id);
        let mut roots = Vec::new();
        let mut seen = HashSet::new();

        // Tools that split or stream archives use the CID of the empty file as a placeholder for a
        // root that they do not know. A real archive of the empty file is recognised by having no
        // block, or by its metadata.
        let may_have_placeholder =
            self.archive_count > 1 || (self.roots.len() == 1 && self.block_table.len() > 0);
        for declared_root in &self.roots {
            let has_metadata = self.preambles.describe(&declared_root.narrow());
            let root = match Descriptor::find(&declared_root.narrow(), &load)? {
                Some(descriptor) if !has_metadata => descriptor.root,
                _ => *declared_root,
            };
            let is_placeholder =
                may_have_placeholder && !has_metadata && root.narrow() == cid::of_nothing();
            if is_placeholder {
                continue;
            }

            // The parts of a split archive may all name the same root. The roots of a single
            // archive are kept as they are.
            let is_new = seen.insert(root);
            if is_new || self.archive_count == 1 {
                roots.push(root);
            }
        }

        if roots.is_empty() {
            return Err(ArchiveError::Unusable(
                "it has no root; add the shard that names the root, or give --root CID".into(),
            ));
        }
        Ok(roots)
    }

    /// Walks the DAGs, and reports the blocks that are missing or do not decode.
    pub fn finish(self, roots: Roots<'_>) -> Result<Scanned, ArchiveError> {
        let roots = match roots {
            Roots::Declared => self.roots.clone(),
            Roots::ToImport => self.roots_to_import()?,
            Roots::Given(roots) => roots.to_vec(),
        };

        let Self {
            first_header,
            archive_count,
            roots: declared_roots,
            preambles,
            spool,
            mut block_table,
            mut report,
            allowance,
            tolerance,
            ..
        } = self;

        let header =
            first_header.ok_or_else(|| ArchiveError::Unusable("there is no archive".into()))?;
        report.blocks = block_table.len();
        let dags = || roots.iter().copied().chain(preambles.dags());
        let mut dag_stats =
            DagScan::new(&mut block_table, &mut report, &spool, &allowance).run(dags())?;

        let mut orphans = Vec::new();
        if tolerance == Tolerance::Damage && dag_stats.may_lack_directory {
            orphans = find_orphans(&block_table, &spool, &allowance, &declared_roots, MAX_ROOTS)?;
            // The limits apply to the orphans too, so everything is added up again.
            block_table.forget_reached();
            let all_roots = dags().chain(orphans.iter().map(|id| (*id).into()));
            dag_stats = DagScan::new(&mut block_table, &mut Report::default(), &spool, &allowance)
                .run(all_roots)?;
        }

        // Reachability is unknown if a section is damaged or the archive is truncated.
        if report.has_all_data() && !roots.is_empty() {
            for entry in block_table.iter().filter(|entry| entry.is_extra()) {
                report.extra.push(entry.key.cid(), Some(entry.offset), "");
            }
        }

        // With several archives, an offset would not say which file it refers to.
        if archive_count > 1 {
            for finding in report.missing.listed.iter_mut().chain(&mut report.extra.listed) {
                finding.offset = None;
            }
        }

        let header = CarHeader { roots: roots.iter().map(WideCid::narrow).collect(), ..header };
        Ok(Scanned {
            leading_metadata: preambles.resolve(&header.roots, &block_table),
            header,
            roots,
            declared_roots,
            spool,
            block_table,
            report,
            dag_stats,
            allowance,
            tolerance,
            orphans,
        })
    }
}
