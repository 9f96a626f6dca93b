//! Starts writeback early for sequential writes.
//!
//! By default the kernel lets a tenth of memory become dirty before it starts writing, and the
//! final sync then has to wait for all of it.

use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;

/// Size and alignment of the ranges submitted for writeback, in bytes.
const STRIDE: u64 = 8 << 20;

/// Tracks the writes to one file and starts writeback of sequential runs.
#[derive(Debug, Default)]
pub struct Writeback {
    /// The contiguous range that is written but not yet submitted.
    unsubmitted: Range<u64>,
}

impl Writeback {
    /// Records a completed write. Makes nothing durable, and leaves errors to the next sync.
    pub fn wrote(&mut self, file: &File, offset: u64, len: usize) {
        if let Some(range) = self.take_due_range(offset..offset + len as u64) {
            start_writeback(file, range);
        }
    }

    /// Starts writeback of an entire file.
    pub fn all(file: &File) {
        // A length of zero extends to the end of the file.
        start_writeback(file, 0..0);
    }

    /// Writes an entire file back, and waits for that. Makes nothing durable.
    ///
    /// # Errors
    /// Returns an error of the writeback, which the next sync then does not report again.
    pub fn complete(file: &File) -> io::Result<()> {
        sync_file_range(file, 0..0, libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER)
    }

    /// Records a write, and returns the part of its sequential run that now fills whole multiples
    /// of [`STRIDE`]. Scattered pages are skipped, because they are likely to be rewritten.
    fn take_due_range(&mut self, written: Range<u64>) -> Option<Range<u64>> {
        let start = if written.start == self.unsubmitted.end {
            self.unsubmitted.start
        } else {
            written.start
        };
        let whole = start.next_multiple_of(STRIDE)..written.end / STRIDE * STRIDE;
        if whole.is_empty() {
            self.unsubmitted = start..written.end;
            return None;
        }

        self.unsubmitted = whole.end..written.end;
        Some(whole)
    }
}

/// Starts writeback with `sync_file_range(2)`. Without the wait flags, the call does not consume
/// the descriptor's pending error (fs/sync.c). `POSIX_FADV_DONTNEED` also starts writeback, but
/// drops pages that still have to be hashed.
fn start_writeback(file: &File, range: Range<u64>) {
    if let Err(error) = sync_file_range(file, range, libc::SYNC_FILE_RANGE_WRITE) {
        tracing::trace!(%error, "cannot start writeback; deferring to the next sync");
    }
}

#[expect(unsafe_code, reason = "neither rustix nor nix wraps this system call")]
fn sync_file_range(file: &File, range: Range<u64>, flags: libc::c_uint) -> io::Result<()> {
    let offset = range.start.cast_signed();
    let len = (range.end - range.start).cast_signed();
    // SAFETY: the call takes no pointers, and the descriptor stays open while `file` is borrowed.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// A writer that starts writeback while a file or pipe is written sequentially from the start.
#[derive(Debug)]
pub struct Streamed<'f>(&'f File, Writeback);

impl<'f> Streamed<'f> {
    /// Wraps `file`, which must not have been written to yet.
    #[must_use]
    pub fn new(file: &'f File) -> Self {
        Self(file, Writeback::default())
    }
}

impl Write for Streamed<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Self(file, writeback) = self;
        let len = file.write(bytes)?;
        // The writes are sequential, so this one began where the previous one ended.
        let offset = writeback.unsubmitted.end;
        writeback.wrote(file, offset, len);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sequential_strides_are_written_back() {
        let flushed_ranges = |from: u64, spacing: u64, len: u64| -> Vec<Range<u64>> {
            let mut writeback = Writeback::default();
            let starts = (from..3 * STRIDE).step_by(spacing as usize);
            starts.filter_map(|at| writeback.take_due_range(at..at + len)).collect()
        };
        let strides = [0..STRIDE, STRIDE..2 * STRIDE, 2 * STRIDE..3 * STRIDE];
        assert_eq!(flushed_ranges(0, 1 << 20, 1 << 20), strides);
        assert_eq!(flushed_ranges(5, 70_001, 70_001), strides[1..]);
        assert_eq!(flushed_ranges(0, 8192, 4096), []);
    }
}
