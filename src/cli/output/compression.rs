//! Compresses an archive as the suffix of its name asks, like `tar -a`.

use std::io::{self, Read, Write};
use std::path::Path;

use cairnfs_base::runtime::own_mount::copy_through_memory;

/// The compression of an output file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    None,
    Zstd,
    Gzip,
}

impl Compression {
    pub fn of_name(path: &Path) -> Self {
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        match extension.to_str() {
            Some("zst" | "zstd") => Self::Zstd,
            Some("gz") => Self::Gzip,
            _ => Self::None,
        }
    }

    /// Copies all of `input` to `out`, at the default level of the format's own program.
    pub fn copy(self, input: &mut dyn Read, out: &mut dyn Write) -> io::Result<()> {
        match self {
            Self::None => copy_through_memory(input, out).map(drop),
            Self::Zstd => {
                let mut encoder = zstd::Encoder::new(out, zstd::DEFAULT_COMPRESSION_LEVEL)?;
                encoder.include_checksum(true)?;
                copy_through_memory(input, &mut encoder)?;
                encoder.finish().map(drop)
            }
            Self::Gzip => {
                let mut encoder =
                    flate2::write::GzEncoder::new(out, flate2::Compression::default());
                copy_through_memory(input, &mut encoder)?;
                encoder.finish().map(drop)
            }
        }
    }
}
