//! Compresses and encrypts objects. An object's suffix names its layers: `.car.zst.age`.

use std::io::{self, BufReader, BufWriter, Read, Write};

use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;

use super::error::BackupError;
use super::keys::Keys;
use crate::runtime::Writeback;

const BUFFER: usize = 256 << 10;
const ZSTD_LEVEL: i32 = 3;

/// The compression of an object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Compression {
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
        let mut all = [Self::Zstd, Self::Gzip].into_iter();
        all.find(|compression| name.ends_with(compression.suffix())).unwrap_or(Self::None)
    }
}

/// A layer of an object that is being written.
pub(super) trait Encoder: Write + Send {
    /// Writes this layer's trailer and those below it.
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

impl Encoder for age::stream::StreamWriter<Box<dyn Encoder>> {
    fn close(self: Box<Self>) -> io::Result<NamedTempFile> {
        self.finish()?.close()
    }
}

impl Encoder for zstd::Encoder<'static, Box<dyn Encoder>> {
    fn close(self: Box<Self>) -> io::Result<NamedTempFile> {
        self.finish()?.close()
    }
}

impl Encoder for GzEncoder<Box<dyn Encoder>> {
    fn close(self: Box<Self>) -> io::Result<NamedTempFile> {
        self.finish()?.close()
    }
}

/// Returns a writer that compresses, then encrypts if there are `keys`, into `file`.
pub(super) fn encoder(
    file: NamedTempFile,
    compression: Compression,
    keys: Option<&Keys>,
) -> Result<Box<dyn Encoder>, BackupError> {
    let file = StagedFile { file, len: 0, writeback: Writeback::default() };
    let mut out: Box<dyn Encoder> = Box::new(BufWriter::with_capacity(BUFFER, file));
    if let Some(keys) = keys {
        out = Box::new(keys.encryptor()?.wrap_output(out)?);
    }
    Ok(match compression {
        Compression::None => out,
        Compression::Gzip => Box::new(GzEncoder::new(out, flate2::Compression::default())),
        Compression::Zstd => {
            let mut encoder = zstd::Encoder::new(out, ZSTD_LEVEL)?;
            encoder.include_checksum(true)?;
            Box::new(encoder)
        }
    })
}

/// Returns a reader of the plain content of the object `name`.
pub(super) fn decoder(
    file: std::fs::File,
    name: &str,
    keys: Option<&Keys>,
) -> Result<Box<dyn Read + Send>, BackupError> {
    let mut input: Box<dyn Read + Send> = Box::new(BufReader::with_capacity(BUFFER, file));
    if let Some(keys) = keys {
        let damaged = |error| BackupError::Damaged(format!("cannot decrypt: {error}"));
        input = Box::new(keys.decrypt(input).map_err(damaged)?);
    }
    Ok(match Compression::of_name(name) {
        Compression::None => input,
        Compression::Zstd => Box::new(BufReader::new(zstd::Decoder::new(input)?)),
        Compression::Gzip => Box::new(BufReader::new(flate2::read::MultiGzDecoder::new(input))),
    })
}
