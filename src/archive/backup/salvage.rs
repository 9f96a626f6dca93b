//! Recovers the intact blocks of a damaged part (a CAR file of a backup target, which may be
//! compressed and encrypted).
//!
//! Every block is checked against its CID, so the layers around it need not be trusted. Chunks are
//! decrypted without authentication, each compressed frame is found by its magic number and decoded
//! on its own, and the CAR's sections (a length, a CID and a block) are found by trying every
//! offset.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use cairnfs_backends::AgePayload;
use cairnfs_base::content::car::search::{MAX_SECTION, find_sections};
use cairnfs_base::types::Block;

use super::codec::Compression;
use super::error::Result;

/// Decoding of a frame stops after this many bytes without a block, because the frame may be part
/// of a file's content.
const MAX_UNRECOGNISED_BYTES: usize = 2 * MAX_SECTION;
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b, 0x08];
const BUFFER_BYTES: usize = 64 << 10;

type Visit<'v> = &'v mut dyn FnMut(Block) -> Result<()>;

/// A reader of the decrypted, but still compressed, bytes of a part.
struct Plaintext {
    file: File,
    /// Decrypts the file. `None` if the part is not encrypted.
    payload: Option<AgePayload>,
    /// The read position in the decrypted bytes.
    position: u64,
}

impl Plaintext {
    /// Fills `buf` up to the end of the file. Unreadable ranges are filled with zeros.
    fn read_stored(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let len = self.file.metadata()?.len().saturating_sub(offset).min(buf.len() as u64) as usize;
        if self.file.read_exact_at(&mut buf[..len], offset).is_err() {
            buf[..len].fill(0);
        }
        Ok(len)
    }
}

impl Read for Plaintext {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let len = if let Some(payload) = &self.payload {
            // Decrypt the one age chunk that contains the position.
            let stored = payload.stored_range(&(self.position..self.position + 1));
            let mut chunk = vec![0; (stored.end - stored.start) as usize];
            self.read_stored(stored.start, &mut chunk)?;
            payload.decrypt_unauthenticated(self.position, &mut chunk).read(buf)?
        } else {
            self.read_stored(self.position, buf)?
        };
        self.position += len as u64;
        Ok(len)
    }
}

impl Seek for Plaintext {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.position = match to {
            SeekFrom::Start(position) => position,
            SeekFrom::Current(distance) => self.position.saturating_add_signed(distance),
            SeekFrom::End(_) => return Err(io::ErrorKind::Unsupported.into()),
        };
        Ok(self.position)
    }
}

/// Visits the intact blocks in `input`. Returns whether `input` was read to its end.
fn visit_blocks(input: impl Read, max_unrecognised: usize, visit: Visit<'_>) -> Result<bool> {
    find_sections(input, max_unrecognised, &mut |section| visit(section.block))
}

/// Moves to the next occurrence of `magic`, whose first byte must not recur in it. Returns `false`
/// if there is none.
fn seek_to_magic(input: &mut BufReader<Plaintext>, magic: &[u8]) -> io::Result<bool> {
    let mut matched_len = 0;
    while matched_len < magic.len() {
        let Some(&byte) = input.fill_buf()?.first() else { return Ok(false) };
        input.consume(1);
        if byte == magic[matched_len] {
            matched_len += 1;
        } else {
            // The byte that ends one partial match may start the next.
            matched_len = usize::from(byte == magic[0]);
        }
    }

    input.seek_relative(-(magic.len() as u64).cast_signed())?;
    Ok(true)
}

/// Visits every block of a part that can still be found. `payload` decrypts an encrypted one.
pub(super) fn salvage(
    file: File,
    payload: Option<AgePayload>,
    compression: Compression,
    visit: Visit<'_>,
) -> Result<()> {
    let mut input =
        BufReader::with_capacity(BUFFER_BYTES, Plaintext { file, payload, position: 0 });
    let magic = match compression {
        Compression::None => return visit_blocks(input, usize::MAX, visit).map(drop),
        Compression::Zstd => ZSTD_MAGIC,
        Compression::Gzip => GZIP_MAGIC,
    };

    while seek_to_magic(&mut input, magic)? {
        let start = input.stream_position()?;
        let is_whole = if compression == Compression::Zstd {
            let frame = zstd::Decoder::with_buffer(&mut input)?.single_frame();
            visit_blocks(frame, MAX_UNRECOGNISED_BYTES, visit)?
        } else {
            let frame = flate2::bufread::GzDecoder::new(&mut input);
            visit_blocks(frame, MAX_UNRECOGNISED_BYTES, visit)?
        };
        if !is_whole {
            // The decoder may have read past the start of the next frame, so search again from just
            // after this frame's first byte.
            input.seek(SeekFrom::Start(start + 1))?;
        }
    }

    Ok(())
}
