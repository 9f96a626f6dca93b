//! Copies and compares the bytes of a plain file and a file of the volume. Holes are not read.
//!
//! Files are processed in aligned chunks of [`CHUNK_BYTES`] bytes. A seek for data finds the next
//! chunk that is not entirely a hole, so the work for a sparse file is proportional to its data.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use cairnfs_archive::backup::error::BackupError;
use cairnfs_archive::copy::directory::sparse::SparseWriter;
use cairnfs_archive::copy::source::WriteAt;
use cairnfs_base::runtime::{Writeback, in_parallel};
use cairnfs_base::types::Ino;
use cairnfs_vfs::{HandleId, OpenOptions, Vfs, VfsError};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

/// The unit of a copy, which is also the smallest hole that a volume records.
const CHUNK_BYTES: u64 = 1 << 20;
/// The result of a search for data that finds none. It lies beyond the end of every file.
const NO_MORE_DATA: u64 = u64::MAX;

/// The number of files that are copied or compared at once. More would make a spinning disk seek.
const THREADS: usize = 2;

/// Runs `work` for each of `files` on up to [`THREADS`] threads, and returns the results in order.
pub(super) fn map_in_parallel<T: Sync, R: Send>(
    files: &[T],
    work: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let shares: Vec<_> = files.chunks(files.len().div_ceil(THREADS).max(1)).collect();
    let results = in_parallel(&shares, |share| share.iter().map(&work).collect::<Vec<_>>());
    results.into_iter().flatten().collect()
}

/// Returns the start of the first chunk with data, from `offset` on, or [`NO_MORE_DATA`] if only a
/// hole follows.
fn next_plain_chunk(file: &File, offset: u64) -> io::Result<u64> {
    match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(NO_MORE_DATA),
        found => Ok(found? / CHUNK_BYTES * CHUNK_BYTES),
    }
}

/// Reads until `buffer` is full or the file ends.
fn read_plain<'b>(file: &File, offset: u64, buffer: &'b mut [u8]) -> io::Result<&'b [u8]> {
    let mut len = 0;
    while len < buffer.len() {
        match file.read_at(&mut buffer[len..], offset + len as u64)? {
            0 => break,
            read => len += read,
        }
    }
    Ok(&buffer[..len])
}

/// Calls `visit` with the offset of each chunk that `next` finds below `size`. Like
/// [`Iterator::all`], it stops and returns false as soon as `visit` does.
fn all_chunks(
    size: u64,
    next: impl Fn(u64) -> io::Result<u64>,
    mut visit: impl FnMut(u64) -> io::Result<bool>,
) -> io::Result<bool> {
    let mut offset = 0;
    while offset < size {
        offset = next(offset)?;
        if offset < size && !visit(offset)? {
            return Ok(false);
        }
        offset = offset.saturating_add(CHUNK_BYTES);
    }
    Ok(true)
}

/// Returns the space that a sparse file takes in a volume.
pub(super) fn stored_bytes(file: &File, size: u64) -> io::Result<u64> {
    let mut bytes = 0;
    let count = |offset| {
        bytes += CHUNK_BYTES.min(size - offset);
        Ok(true)
    };
    all_chunks(size, |offset| next_plain_chunk(file, offset), count)?;
    Ok(bytes)
}

/// Passes each chunk of a plain file of `size` bytes that is not a hole to `write`.
pub(super) fn read_chunks(file: &File, size: u64, write: WriteAt<'_>) -> Result<(), BackupError> {
    let mut buffer = vec![0; size.min(CHUNK_BYTES) as usize];
    let mut result = Ok(());
    let pass_on = |offset| {
        result = write(offset, read_plain(file, offset, &mut buffer)?);
        Ok(result.is_ok())
    };
    all_chunks(size, |offset| next_plain_chunk(file, offset), pass_on)?;
    result
}

/// An open regular file of the volume.
pub(super) struct VolumeFile<'v> {
    vfs: &'v Vfs,
    handle: HandleId,
    size: u64,
}

impl<'v> VolumeFile<'v> {
    /// Opens a file for reading, without changing its access time.
    pub fn open(vfs: &'v Vfs, ino: Ino) -> io::Result<Self> {
        let size = vfs.attributes(ino).map_err(io::Error::other)?.size;
        let options = OpenOptions { no_access_time: true, ..OpenOptions::default() };
        Ok(Self { vfs, handle: vfs.open_file(ino, options).map_err(io::Error::other)?, size })
    }

    /// Allocates a buffer for one chunk, or for the whole file if that is smaller.
    fn buffer(&self) -> Vec<u8> {
        vec![0; self.size.min(CHUNK_BYTES) as usize]
    }

    /// Like [`next_plain_chunk`], but for this file of the volume.
    fn next_chunk(&self, offset: u64) -> io::Result<u64> {
        let seeks_hole = false;
        match self.vfs.seek(self.handle, offset, seeks_hole) {
            Err(VfsError::Posix(Errno::NXIO)) => Ok(NO_MORE_DATA),
            found => Ok(found.map_err(io::Error::other)? / CHUNK_BYTES * CHUNK_BYTES),
        }
    }

    fn read<'b>(&self, offset: u64, buffer: &'b mut [u8]) -> io::Result<&'b [u8]> {
        let len = self.vfs.read(self.handle, offset, buffer).map_err(io::Error::other)?;
        Ok(&buffer[..len])
    }

    /// Writes this file's data to `plain`. Each page of zeros is left as a hole, which restores the
    /// holes that are smaller than a chunk.
    pub fn copy_to(&self, plain: &File, on_copied: &mut dyn FnMut(u64)) -> io::Result<()> {
        let mut buffer = self.buffer();
        let mut writer = SparseWriter::default();
        let copy = |offset| {
            let data = self.read(offset, &mut buffer)?;
            writer.write(plain, offset, data)?;
            on_copied(data.len() as u64);
            Ok(true)
        };

        all_chunks(self.size, |offset| self.next_chunk(offset), copy)?;
        // Start writing the rest of a large file to disk, ahead of the caller's sync.
        if self.size >= CHUNK_BYTES {
            Writeback::all(plain);
        }
        plain.set_len(self.size)
    }

    /// Returns whether `plain` has the same length and bytes as this file.
    pub fn equals(&self, plain: &File) -> io::Result<bool> {
        let mut volume_buffer = self.buffer();
        let mut plain_buffer = self.buffer();
        // A chunk is skipped only if it is a hole in both files.
        let next = |offset| match next_plain_chunk(plain, offset)? {
            found if found == offset => Ok(found),
            found => Ok(found.min(self.next_chunk(offset)?)),
        };
        let is_equal = |offset| {
            Ok(self.read(offset, &mut volume_buffer)?
                == read_plain(plain, offset, &mut plain_buffer)?)
        };
        Ok(all_chunks(self.size, next, is_equal)? && plain.metadata()?.len() == self.size)
    }
}

impl Drop for VolumeFile<'_> {
    fn drop(&mut self) {
        // This fails only for a file without a name. The commit reports its own errors.
        if let Err(error) = self.vfs.release(self.handle) {
            tracing::error!(%error, "cannot close a file of the volume");
        }
    }
}
