//! Reads and validates a whole archive before any of it is used.

use std::collections::HashSet;
use std::fs::File;
use std::io::{BufWriter, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::block_index::{BlockEntry, BlockTable, Key};
use super::dag_scan::DagScan;
use super::error::{ArchiveError, io_error};
use super::limits::{Allowance, DagStats};
use super::report::{IndexState, Report};
use crate::content::car::{
    self, CarError, CarHeader, CarReader, IndexRow, ReadSection, varint_len,
};
use crate::content::{ContentError, inline_block};
use crate::runtime::buffers;
use crate::types::{Cid, cid};

/// A validated archive: all blocks match their hashes and the DAG is complete.
pub struct Archive {
    header: CarHeader,
    spool: Spool,
    spool_dir: PathBuf,
    block_table: BlockTable,
    report: Report,
    dag_stats: DagStats,
    allowance: Allowance,
    /// Number of sections that repeat an earlier block.
    pub duplicates: u64,
    /// The first 1,000 blocks that are unreachable from the roots.
    pub extra: Vec<Cid>,
    /// Whether the archive has an index, which has then been validated.
    pub indexed: bool,
}

/// Random access to the sections. This is the archive itself if it is a regular file, and otherwise
/// a copy in an unlinked file, which a crash cannot leave behind.
struct Spool {
    file: File,
    /// Offset in the archive of the file's first byte.
    first: u64,
    /// Other processes may modify the file, so blocks are verified again on each read.
    shared: bool,
}

impl Spool {
    fn create(dir: &Path) -> std::io::Result<File> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("sections-{}-{number}", std::process::id()));
        let file = File::options().read(true).write(true).create_new(true).open(&path)?;
        std::fs::remove_file(&path)?;
        Ok(file)
    }

    fn block(&self, id: &Cid, stored: &BlockEntry) -> std::io::Result<Bytes> {
        let head = id.encoded_len() as u64;
        let data = stored.offset + varint_len(head + u64::from(stored.len)) + head;
        let read = |buf: &mut [u8]| self.file.read_exact_at(buf, data - self.first);
        let bytes = buffers::filled(stored.len as usize, read)?;
        if self.shared && cid::verify(id, &bytes) != cid::Verdict::Match {
            return Err(std::io::Error::other(format!(
                "block {id} changed while the archive was being read; retry when nothing is \
                 writing to it"
            )));
        }
        Ok(bytes)
    }

    /// Parses the CID of the section at `offset`, or returns `None` if none can be parsed.
    fn cid_at(&self, offset: u64) -> Option<Cid> {
        let mut head = [0; 192];
        let at = offset.checked_sub(self.first)?;
        let got = self.file.read_at(&mut head, at).ok()?;
        let (_, rest) = unsigned_varint::decode::u64(&head[..got]).ok()?;
        Cid::read_bytes(rest).ok()
    }
}

/// A reader that fails once the caller cancels, even while a non-blocking pipe is idle.
struct Interruptible<'a> {
    file: File,
    allowance: &'a Allowance,
}

impl Read for Interruptible<'_> {
    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        const PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };
        loop {
            self.allowance.proceed()?;
            match self.file.read(buf) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    poll(&mut [PollFd::new(&self.file, PollFlags::IN)], Some(&PAUSE))?;
                }
                read => return read,
            }
        }
    }
}

/// Reads a whole archive and reports all its defects, continuing past damaged and missing blocks.
/// `progress` receives the number of sections read.
///
/// # Errors
/// `Car` for an invalid header, `Unusable` if there is no root or the block or path limit is
/// exceeded, or `Io`. Damage after the header is returned in the report.
pub fn verify(
    input: &mut dyn Read,
    spool_dir: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<Report, ArchiveError> {
    Ok(Archive::scan(input, None, spool_dir, &Allowance::default(), progress)?.report)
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
        Self::scan(input, None, spool_dir, &Allowance::default(), progress)?.require_complete()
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
        Self::read_within(input, spool_dir, &Allowance::default(), progress)
    }

    /// Like [`Archive::read_file`], with an `allowance` that also applies to all later use of the
    /// archive.
    pub(crate) fn read_within(
        mut file: File,
        spool_dir: &Path,
        allowance: &Allowance,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Self, ArchiveError> {
        let rereadable = file.metadata()?.is_file() && file.stream_position()? == 0;
        let source_file = rereadable.then(|| file.try_clone()).transpose()?;
        let mut input = Interruptible { file, allowance };
        Self::scan(&mut input, source_file, spool_dir, allowance, progress)?.require_complete()
    }

    fn require_complete(self) -> Result<Self, ArchiveError> {
        if self.report.is_whole() {
            Ok(self)
        } else {
            Err(ArchiveError::Faulty(Box::new(self.report)))
        }
    }

    fn scan(
        input: &mut dyn Read,
        source_file: Option<File>,
        spool_dir: &Path,
        allowance: &Allowance,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Self, ArchiveError> {
        let mut reader = CarReader::new(input)?;
        let header = reader.header_of().clone();
        if header.roots.is_empty() {
            return Err(ArchiveError::Unusable("it has no root".into()));
        }
        let shared = source_file.is_some();
        let file = source_file.map_or_else(|| Spool::create(spool_dir), Ok)?;
        let mut spool = BufWriter::with_capacity(1 << 20, file);
        let mut block_table = BlockTable::default();
        let mut report = Report::default();
        // Offsets of duplicate sections, which an index may refer to.
        let mut repeated = HashSet::new();
        loop {
            let ReadSection { section, verdict, body } = match reader.next_unchecked() {
                Ok(Some(read)) => read,
                Ok(None) => break,
                Err(CarError::Io(error)) => return Err(error.into()),
                Err(error) => {
                    report.fault = Some(Box::new(error.into()));
                    break;
                }
            };
            report.sections += 1;
            progress(report.sections);
            if block_table.len() + repeated.len() as u64 >= allowance.blocks {
                return Err(allowance.too_many_blocks());
            }
            if !shared {
                let mut buffer = unsigned_varint::encode::u64_buffer();
                spool.write_all(unsigned_varint::encode::u64(body.len() as u64, &mut buffer))?;
                spool.write_all(&body)?;
            }
            let (id, at) = (section.cid, Some(section.offset));
            match (verdict, Key::of(&id)) {
                (cid::Verdict::Match, Some(key)) => {
                    let len = section.data.len() as u32;
                    if block_table.insert(key, section.offset, len) {
                        report.bytes += u64::from(len);
                    } else {
                        report.duplicates.push(id, at, "");
                        repeated.extend((header.index_offset != 0).then_some(section.offset));
                    }
                }
                // An identity CID contains its own block.
                (cid::Verdict::Match, None) => {}
                (cid::Verdict::Mismatch, _) => {
                    report.damaged.push(id, at, "does not match its hash");
                }
                (cid::Verdict::UnknownHash, _) => {
                    let note = format!("uses an unknown hash function (0x{:x})", id.hash().code());
                    report.damaged.push(id, at, note);
                }
            }
        }
        report.blocks = block_table.len();
        let file = spool.into_inner().map_err(std::io::IntoInnerError::into_error)?;
        let spool = Spool { file, first: if shared { 0 } else { reader.first_section() }, shared };
        if header.version == 2 && report.fault.is_none() {
            if header.index_offset == 0 {
                report.trailing_bytes = reader.drain()?;
            } else if report.damaged.is_empty() {
                report.index =
                    check_index(&header, &mut reader, &spool, &mut block_table, &repeated);
            }
        }
        allowance.proceed()?;
        let load = |id: &Cid, stored: &BlockEntry| {
            allowance.proceed()?;
            spool.block(id, stored)
        };
        let dag_stats = DagScan::new(&mut block_table, &mut report, &load).run(&header.roots)?;
        // Reachability is unknown if a section is damaged or the archive is truncated.
        if report.is_whole() {
            for stored in block_table.iter().filter(|stored| !stored.reached) {
                report.extra.push(stored.key().cid(), Some(stored.offset), "");
            }
        }
        Ok(Self {
            header,
            spool,
            spool_dir: spool_dir.to_owned(),
            block_table,
            dag_stats,
            allowance: allowance.clone(),
            duplicates: report.duplicates.count,
            extra: report.extra.listed.iter().map(|found| found.cid).collect(),
            indexed: report.index == IndexState::Good,
            report,
        })
    }

    /// Fails if the archive expands beyond the import limits.
    pub(crate) fn check_limits(&self) -> Result<(), ArchiveError> {
        self.dag_stats.check()
    }

    pub(super) fn dag_stats(&self) -> &DagStats {
        &self.dag_stats
    }

    pub(super) fn allowance(&self) -> &Allowance {
        &self.allowance
    }

    /// Returns the archive's header.
    #[must_use]
    pub fn header(&self) -> &CarHeader {
        &self.header
    }

    /// Returns the findings of the validation.
    #[must_use]
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Returns the root CIDs.
    #[must_use]
    pub fn roots(&self) -> &[Cid] {
        &self.header.roots
    }

    /// Returns the number of distinct blocks.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.block_table.len()
    }

    /// Returns the blocks reachable from the roots, in archive order. Identity blocks are omitted,
    /// because they need no storage.
    #[must_use]
    pub fn cids(&self) -> Vec<Cid> {
        self.reached().collect()
    }

    /// Like [`Archive::cids`], but returns an iterator.
    pub(crate) fn reached(&self) -> impl Iterator<Item = Cid> {
        self.block_table.iter().filter(|stored| stored.reached).map(|stored| stored.key().cid())
    }

    /// Reads a block from the spool.
    ///
    /// # Errors
    /// `Missing` if the archive does not contain it; `Io`.
    pub fn load(&self, id: &Cid) -> Result<Bytes, ArchiveError> {
        self.allowance.proceed()?;
        if let Some(inline) = inline_block(id) {
            return Ok(inline);
        }
        let stored = self.block_table.get(id).ok_or(ArchiveError::Missing(*id))?;
        Ok(self.spool.block(id, stored)?)
    }

    /// Adapts [`Archive::load`] to the callbacks of `content`.
    pub(super) fn load_node(&self, id: &Cid) -> Result<Bytes, ContentError> {
        self.load(id).map_err(|error| match error {
            ArchiveError::Missing(id) => ContentError::Missing(id),
            ArchiveError::Io(error) => ContentError::Io(error),
            other => io_error(&other),
        })
    }

    /// Returns a block's length without loading it.
    pub(super) fn block_len(&self, id: &Cid) -> Result<u64, ContentError> {
        let stored = self.block_table.get(id).ok_or(ContentError::Missing(*id))?;
        Ok(u64::from(stored.len))
    }

    /// Returns the temporary directory that was passed to [`Archive::read`].
    pub(super) fn spool_dir(&self) -> &Path {
        &self.spool_dir
    }
}

/// Validates the index: every row must point to a block with its hash, and every block must have a
/// row.
fn check_index(
    header: &CarHeader,
    reader: &mut CarReader<&mut dyn Read>,
    spool: &Spool,
    block_table: &mut BlockTable,
    repeated: &HashSet<u64>,
) -> IndexState {
    let mut visit = |row: &IndexRow<'_>| {
        let offset = header.data_offset.saturating_add(row.offset);
        let nothing =
            || format!("an entry points to offset {offset}, where no block with its hash starts");
        let id = spool.cid_at(offset).ok_or_else(nothing)?;
        if id.hash().digest() != row.digest || row.code.is_some_and(|code| code != id.hash().code())
        {
            return Err(nothing());
        }
        // Data inside a block could be mistaken for a section.
        match block_table.find_mut(&id) {
            Some((_, stored)) if stored.offset == offset || repeated.contains(&offset) => {
                stored.indexed = true;
                Ok(())
            }
            None if id.hash().code() == cid::IDENTITY => Ok(()),
            _ => Err(nothing()),
        }
    };
    let read = match reader.index() {
        Ok(input) => car::read_index(input, &mut visit),
        Err(error) => Err(error.to_string()),
    };
    match read {
        Err(reason) => IndexState::Bad(reason),
        Ok(()) => match block_table.not_indexed() {
            Some(id) => IndexState::Bad(format!("block {id} is not indexed")),
            None => IndexState::Good,
        },
    }
}
