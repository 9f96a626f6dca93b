//! Rereads the blocks of one or more archives after they have been scanned.
//!
//! The [`Spool`] lays the archives end to end, so that one offset identifies any section.
//!
//! A plain regular file is reread in place. Other input is copied to an unlinked file, which a
//! crash cannot leave behind.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::runtime::buffers;
use cairnfs_base::types::{Cid, WideCid, cid};
use quick_cache::sync::Cache;

use crate::block_index::BlockEntry;

/// Archives that are kept open. There may be thousands.
const MAX_OPEN_FILES: usize = 16;

const COPY_BUFFER_BYTES: usize = 1 << 20;
/// Enough for the length prefix and the longest CID of a section.
const MAX_SECTION_HEAD_BYTES: usize = 192;

/// A regular file that holds an archive from its first byte.
pub enum Rereadable {
    Open(Arc<File>),
    /// Opened again on demand.
    Path(PathBuf),
}

impl Rereadable {
    pub(super) fn open(&self) -> io::Result<Arc<File>> {
        match self {
            Self::Open(file) => Ok(Arc::clone(file)),
            Self::Path(path) => File::open(path).map(Arc::new),
        }
    }
}

/// The storage of one archive's sections.
struct SpooledArchive {
    /// The offset of the archive's first section in the spool.
    start: u64,
    /// The position of that section in the file.
    position: u64,
    /// `None` if the sections were copied. Other processes may modify a file, so its blocks are
    /// verified again on each read.
    file: Option<Rereadable>,
}

/// The position of a section in an open file.
#[derive(Clone, Copy)]
struct SectionLocation<'f> {
    file: &'f File,
    position: u64,
    /// Other processes can modify the file.
    is_shared: bool,
}

/// Reads blocks back by their offset after the archives have been scanned.
pub struct Spool {
    /// The directory for temporary files.
    dir: PathBuf,
    /// The directory of the unlinked copies, which are as large as their archives.
    pub copy_dir: PathBuf,
    archives: Vec<SpooledArchive>,
    /// One file with the sections of all archives that cannot be reread.
    copy: Option<BufWriter<File>>,
    copied_bytes: u64,
    /// The recently opened files, by their position in `archives`.
    open_files: Cache<usize, Arc<File>>,
}

impl Spool {
    pub fn new(dir: &Path) -> Self {
        let open_files = Cache::new(MAX_OPEN_FILES);
        let copy_dir = dir.to_owned();
        Self {
            dir: dir.to_owned(),
            copy_dir,
            archives: Vec::new(),
            copy: None,
            copied_bytes: 0,
            open_files,
        }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Begins an archive at offset `base`, whose header has `header_len` bytes. Without a `file`
    /// to reread, its sections are copied as they are appended.
    pub fn begin(
        &mut self,
        base: u64,
        header_len: u64,
        file: Option<Rereadable>,
    ) -> io::Result<()> {
        if file.is_none() && self.copy.is_none() {
            let copy = tempfile::tempfile_in(&self.copy_dir)?;
            self.copy = Some(BufWriter::with_capacity(COPY_BUFFER_BYTES, copy));
        }
        let position = if file.is_some() { header_len } else { self.copied_bytes };
        self.archives.push(SpooledArchive { start: base + header_len, position, file });
        Ok(())
    }

    /// Adds the next section of the current archive, without its length prefix.
    pub fn append(&mut self, body: &[u8]) -> io::Result<()> {
        let is_copied = self.archives.last().is_some_and(|archive| archive.file.is_none());
        if !is_copied {
            return Ok(());
        }

        let Some(copy) = &mut self.copy else { return Ok(()) };
        let mut buffer = unsigned_varint::encode::u64_buffer();
        let prefix = unsigned_varint::encode::u64(body.len() as u64, &mut buffer);
        self.copied_bytes += (prefix.len() + body.len()) as u64;
        copy.write_all(prefix)?;
        copy.write_all(body)
    }

    pub fn flush(&mut self) -> io::Result<()> {
        match &mut self.copy {
            Some(copy) => copy.flush(),
            None => Ok(()),
        }
    }

    /// Calls `read` with the location of the section at `offset`.
    fn with_file<T>(
        &self,
        offset: u64,
        read: impl FnOnce(SectionLocation<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        // The section is in the last archive that starts at or before `offset`.
        let next_index = self.archives.partition_point(|archive| archive.start <= offset);
        let index = next_index.checked_sub(1).ok_or(io::ErrorKind::InvalidInput)?;
        let archive = &self.archives[index];
        let position = archive.position.saturating_add(offset - archive.start);
        match &archive.file {
            None => {
                let file = self.copy.as_ref().ok_or(io::ErrorKind::NotFound)?.get_ref();
                read(SectionLocation { file, position, is_shared: false })
            }
            Some(Rereadable::Open(file)) => {
                read(SectionLocation { file, position, is_shared: true })
            }
            Some(Rereadable::Path(path)) => {
                let file = self
                    .open_files
                    .get_or_insert_with(&index, || File::open(path).map(Arc::new))?;
                read(SectionLocation { file: &file, position, is_shared: true })
            }
        }
    }

    /// Reads the data of the block that `entry` locates.
    pub(crate) fn block(&self, id: &Cid, entry: &BlockEntry) -> io::Result<Bytes> {
        self.with_file(entry.offset, |SectionLocation { file, position, is_shared }| {
            let data_position = position + u64::from(entry.head);
            let read = |buf: &mut [u8]| file.read_exact_at(buf, data_position);
            let bytes = buffers::filled(entry.len as usize, read)?;
            if is_shared && cid::verify(id, &bytes) != cid::Verdict::Match {
                return Err(io::Error::other(format!(
                    "block {id} changed while the archive was being read; retry when nothing is \
                     writing to it"
                )));
            }
            Ok(bytes)
        })
    }

    /// Parses the CID of the section at `offset`, or returns `None` if none can be parsed.
    pub fn cid_at(&self, offset: u64) -> Option<WideCid> {
        let mut head = [0; MAX_SECTION_HEAD_BYTES];
        let len = self
            .with_file(offset, |section| section.file.read_at(&mut head, section.position))
            .ok()?;
        let (_, mut rest) = unsigned_varint::decode::u64(&head[..len]).ok()?;
        WideCid::read(&mut rest).ok()
    }
}
