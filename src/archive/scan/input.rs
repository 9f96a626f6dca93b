//! Readers for the byte stream of an archive.
//!
//! [`Interruptible`] lets the caller cancel a read, [`Decompressed`] detects and removes
//! compression, and [`ZeroFillingReader`] continues past the bad sectors of a failing disk.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use cairnfs_base::content::car::CarError;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::limits::Allowance;

/// A reader that fails once the caller cancels, even while a non-blocking pipe is idle.
pub struct Interruptible<'a> {
    pub file: File,
    pub allowance: &'a Allowance,
}

impl Read for Interruptible<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        const CANCEL_CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 200_000_000 };

        loop {
            self.allowance.proceed()?;
            match self.file.read(buf) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    poll(
                        &mut [PollFd::new(&self.file, PollFlags::IN)],
                        Some(&CANCEL_CHECK_INTERVAL),
                    )?;
                }
                result => return result,
            }
        }
    }
}

/// Reads a file from `position` on. A sector that the disk cannot read appears as zeros.
pub(super) struct ZeroFillingReader<'a> {
    pub file: &'a File,
    pub position: u64,
    pub allowance: &'a Allowance,
}

pub(super) fn is_bad_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EIO)
}

impl Read for ZeroFillingReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        const SECTOR_BYTES: u64 = 4096;
        self.allowance.proceed()?;

        let count = match self.file.read_at(buf, self.position) {
            Err(error) if is_bad_sector(&error) => {
                // The bad sector may be anywhere in the range, so retry with the first sector
                // alone.
                let rest_of_file = self.file.metadata()?.len().saturating_sub(self.position);
                let rest_of_sector = SECTOR_BYTES - self.position % SECTOR_BYTES;
                let sector_len = buf.len().min(rest_of_sector.min(rest_of_file) as usize);
                let sector = &mut buf[..sector_len];
                if self.file.read_exact_at(sector, self.position).is_err() {
                    sector.fill(0);
                }
                sector_len
            }
            result => result?,
        };
        self.position += count as u64;
        Ok(count)
    }
}

/// A reader that records whether its input has failed, so that I/O errors can be told from errors
/// of the decompressor.
struct FailureTrackingReader<R> {
    input: R,
    failed: Rc<Cell<bool>>,
}

impl<R: Read> Read for FailureTrackingReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let result = self.input.read(buf);
        self.failed.set(result.is_err());
        result
    }
}

/// An error in the compressed data itself.
#[derive(Debug, thiserror::Error)]
#[error("cannot decompress it: {0}")]
struct DecompressionError(io::Error);

fn is_decompression_error(error: &io::Error) -> bool {
    matches!(error.get_ref(), Some(inner) if inner.is::<DecompressionError>())
}

/// The bytes of an archive, decompressed if they start with the magic number of zstd or gzip. A
/// plain CAR never starts like that.
pub struct Decompressed<'a> {
    input: Box<dyn Read + 'a>,
    source_failed: Rc<Cell<bool>>,
    pub is_compressed: bool,
}

impl<'a> Decompressed<'a> {
    pub fn open(mut input: impl Read + 'a) -> io::Result<Self> {
        let mut magic = Vec::new();
        input.by_ref().take(4).read_to_end(&mut magic)?;

        // The input may not be seekable, so the magic number is put back in front of it.
        let input = Cursor::new(magic.clone()).chain(input);
        let source_failed = Rc::<Cell<bool>>::default();
        let source = FailureTrackingReader { input, failed: Rc::clone(&source_failed) };

        let (input, is_compressed): (Box<dyn Read + 'a>, _) = match magic[..] {
            // A zstd frame, or the skippable frame with which `pzstd` starts.
            [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
                (Box::new(zstd::Decoder::new(source)?), true)
            }
            // A gzip member.
            [0x1f, 0x8b, ..] => (Box::new(flate2::read::MultiGzDecoder::new(source)), true),
            _ => (Box::new(source), false),
        };
        Ok(Self { input, source_failed, is_compressed })
    }

    /// Converts an I/O error that stems from corrupt compressed data into damage at `offset`. Any
    /// other error is returned unchanged.
    pub fn classify(error: CarError, offset: u64) -> CarError {
        match error {
            CarError::Io(error) if is_decompression_error(&error) => {
                CarError::Malformed { offset, reason: error.to_string() }
            }
            other => other,
        }
    }
}

impl Read for Decompressed<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.input.read(buf).map_err(|error| {
            if self.source_failed.get() {
                error
            } else if error.to_string().contains("too much memory") {
                // The file is sound, but its window exceeds the decoder's 128 MiB.
                io::Error::other(
                    "its zstd window is too large; pipe it through `zstd -dc --long=31`",
                )
            } else {
                io::Error::other(DecompressionError(error))
            }
        })
    }
}
