//! Compresses and encrypts the objects of a backup target.
//!
//! An object is compressed first and encrypted second. The suffixes of its name record these
//! layers, as in `.car.zst.age`, so a reader needs no other information to decode it.

use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use bytes::Bytes;
use cairnfs_backends::age_stream;
use cairnfs_base::runtime::Writeback;
use cairnfs_base::types::Block;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::error::BackupError;
use super::keys::Keys;

const BUFFER_BYTES: usize = 256 << 10;
const ZSTD_LEVEL: i32 = 3;
/// The uncompressed size at which a frame is full. The frame is closed at the end of the current
/// CAR section (one block with its CID), so that no block spans two frames.
pub(super) const FRAME_BYTES: usize = 256 << 10;

/// The compression of an object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Compression {
    None,
    #[default]
    Zstd,
    Gzip,
}

impl Compression {
    pub(super) fn suffix(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Zstd => ".zst",
            Self::Gzip => ".gz",
        }
    }

    /// Returns the compression that an object's name declares.
    pub(super) fn of_name(name: &str) -> Self {
        let name = name.strip_suffix(".age").unwrap_or(name);
        let mut compressions = [Self::Zstd, Self::Gzip].into_iter();
        compressions.find(|compression| name.ends_with(compression.suffix())).unwrap_or(Self::None)
    }
}

/// One layer (the encryption or the file) of an object that is being written.
trait Encoder: Write + Send {
    /// Writes the trailers of this layer and of those below it, and returns the finished file.
    fn close(self: Box<Self>) -> io::Result<NamedTempFile>;
}

/// The file of an object. Writeback starts early, so that the sync at its end is short.
struct StagedFile {
    file: NamedTempFile,
    len: u64,
    writeback: Writeback,
}

impl Write for StagedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.writeback.wrote(self.file.as_file(), self.len, written);
        self.len += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Encoder for BufWriter<StagedFile> {
    fn close(self: Box<Self>) -> io::Result<NamedTempFile> {
        Ok(self.into_inner().map_err(io::IntoInnerError::into_error)?.file)
    }
}

impl Encoder for age_stream::Writer<Box<dyn Encoder>> {
    fn close(self: Box<Self>) -> io::Result<NamedTempFile> {
        self.finish()?.close()
    }
}

/// The state of a [`Compression`].
enum Compressor {
    None,
    Zstd(zstd::bulk::Compressor<'static>),
    Gzip,
}

/// Writes an object in independent frames, so that damage ends with the frame that it hits, and so
/// that one frame can be read without the others.
pub(super) struct FrameWriter {
    out: Box<dyn Encoder>,
    compressor: Compressor,
    /// The uncompressed bytes of the current frame.
    pending: Vec<u8>,
    /// A reused buffer for the compressed frame.
    compressed: Vec<u8>,
}

impl FrameWriter {
    /// Returns a writer that compresses, then encrypts if there are `keys`, into `file`.
    pub fn new(
        file: NamedTempFile,
        compression: Compression,
        keys: Option<&Keys>,
    ) -> Result<Self, BackupError> {
        let file = StagedFile { file, len: 0, writeback: Writeback::default() };
        let mut out: Box<dyn Encoder> = Box::new(BufWriter::with_capacity(BUFFER_BYTES, file));
        if let Some(keys) = keys {
            out = Box::new(age_stream::Writer::new(keys.new_file()?, out)?);
        }

        let compressor = match compression {
            Compression::None => Compressor::None,
            Compression::Gzip => Compressor::Gzip,
            Compression::Zstd => {
                let mut compressor = zstd::bulk::Compressor::new(ZSTD_LEVEL)?;
                compressor.include_checksum(true)?;
                Compressor::Zstd(compressor)
            }
        };
        Ok(Self { out, compressor, pending: Vec::new(), compressed: Vec::new() })
    }

    pub fn is_frame_full(&self) -> bool {
        self.pending.len() >= FRAME_BYTES
    }

    /// Writes the current frame, and returns its compressed size.
    pub fn end_frame(&mut self) -> io::Result<usize> {
        self.compressed.clear();
        match &mut self.compressor {
            Compressor::None => std::mem::swap(&mut self.compressed, &mut self.pending),
            Compressor::Zstd(zstd) => {
                self.compressed.reserve(zstd::zstd_safe::compress_bound(self.pending.len()));
                zstd.compress_to_buffer(&self.pending, &mut self.compressed)?;
            }
            Compressor::Gzip => {
                let level = flate2::Compression::default();
                let mut member = GzEncoder::new(&mut self.compressed, level);
                member.write_all(&self.pending)?;
                member.finish()?;
            }
        }

        self.pending.clear();
        self.out.write_all(&self.compressed)?;
        Ok(self.compressed.len())
    }

    /// Writes the last frame and the trailers, and returns the finished file.
    pub fn close(mut self) -> io::Result<NamedTempFile> {
        if !self.pending.is_empty() {
            self.end_frame()?;
        }
        self.out.close()
    }
}

impl Write for FrameWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pending.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decompresses one frame of a part.
pub(super) fn decompress_frame(frame: Bytes, compression: Compression) -> io::Result<Bytes> {
    // A frame ends with the first section beyond `FRAME_BYTES`.
    let max_bytes = FRAME_BYTES + 2 * Block::MAX_LEN;
    match compression {
        Compression::None => Ok(frame),
        Compression::Zstd => {
            let mut data = zstd::bulk::decompress(&frame, max_bytes)?;
            data.shrink_to_fit();
            Ok(data.into())
        }
        Compression::Gzip => {
            let mut data = Vec::new();
            flate2::read::GzDecoder::new(&frame[..])
                .take(max_bytes as u64)
                .read_to_end(&mut data)?;
            Ok(data.into())
        }
    }
}

/// Returns the start of an age file up to its first chunk: the header, and the payload's nonce. The
/// position of `file` is preserved.
pub(super) fn age_header(file: &std::fs::File) -> io::Result<Option<Vec<u8>>> {
    let mut file = file;
    let position = file.stream_position()?;
    file.rewind()?;
    let header = age_stream::read_header(BufReader::new(file));
    file.seek(io::SeekFrom::Start(position))?;
    header
}

/// Returns a reader of the plain content of the object `name`.
pub(super) fn decoder(
    file: impl Read + Send + 'static,
    name: &str,
    keys: Option<&Keys>,
) -> Result<Box<dyn Read + Send>, BackupError> {
    let input = BufReader::with_capacity(BUFFER_BYTES, file);
    let damaged = |error| BackupError::Damaged(format!("cannot decrypt: {error}"));
    let input: Box<dyn Read + Send> = match keys {
        Some(keys) => Box::new(keys.decrypt(input).map_err(damaged)?),
        None => Box::new(input),
    };

    Ok(match Compression::of_name(name) {
        Compression::None => input,
        Compression::Zstd => Box::new(BufReader::new(zstd::Decoder::new(input)?)),
        Compression::Gzip => Box::new(BufReader::new(flate2::read::MultiGzDecoder::new(input))),
    })
}
