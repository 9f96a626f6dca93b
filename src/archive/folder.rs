//! A block source that reads in place from a directory of CAR files.
//!
//! Opening the directory scans each archive once, and records where every intact block lies. A
//! block is then read directly from its archive, so nothing has to be copied or imported.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairnfs_base::content::car::{CarReader, ReadSection, varint_len};
use cairnfs_base::types::{Cid, cid};

use super::block_index::Key;
use super::error::ArchiveError;

/// Maximum blocks indexed, at about 80 bytes of memory each. Covers 2 TiB of 1 MiB leaves.
const MAX_BLOCKS: usize = 1 << 21;
/// Maximum number of damaged archives reported.
const MAX_DAMAGED_REPORTED: usize = 16;

/// The archive and byte range that hold a block's data.
#[derive(Debug, Clone, Copy)]
struct BlockLocation {
    archive: u32,
    offset: u64,
    len: u32,
}

/// An index of all `*.car` files directly in a directory.
#[derive(Debug, Default)]
pub struct CarFolder {
    files: Vec<PathBuf>,
    blocks: HashMap<Key, BlockLocation>,
    damaged: Vec<String>,
}

impl CarFolder {
    /// Reads and hashes every archive once, skipping blocks that do not match their hash. A
    /// truncated or invalid archive is reported as damaged, and the blocks before the damage are
    /// used.
    ///
    /// # Errors
    /// `Io`, or `Unusable` if the archives hold more than 2,097,152 blocks.
    pub fn open(folder: &Path, progress: &mut dyn FnMut(u64)) -> Result<Self, ArchiveError> {
        let mut car_folder = Self::default();
        let mut archive_paths = Vec::new();
        for entry in std::fs::read_dir(folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "car") && path.is_file() {
                archive_paths.push(path);
            }
        }

        archive_paths.sort();
        for path in archive_paths {
            match car_folder.index_archive(&path, progress) {
                Err(error @ (ArchiveError::Io(_) | ArchiveError::Unusable(_))) => {
                    return Err(error);
                }
                Err(error) if car_folder.damaged.len() < MAX_DAMAGED_REPORTED => {
                    car_folder.damaged.push(format!("{}: {error}", path.display()));
                }
                // Damage beyond the reporting limit is tolerated like the rest, but not listed.
                Ok(()) | Err(_) => {}
            }
        }

        Ok(car_folder)
    }

    /// Records the locations of the intact blocks in one archive. A block that an earlier archive
    /// has keeps its first location.
    fn index_archive(
        &mut self,
        path: &Path,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), ArchiveError> {
        let archive = self.files.len() as u32;
        self.files.push(path.to_owned());
        let mut reader = CarReader::new(File::open(path)?)?;
        while let Some(ReadSection { section, verdict, body }) = reader.next_unchecked()? {
            if verdict != cid::Verdict::Match || section.cid.hash().code() == cid::IDENTITY {
                continue;
            }

            // A section is a length prefix and a body. The body is the CID followed by the data.
            let head_len = varint_len(body.len() as u64) + (body.len() - section.data.len()) as u64;
            let offset = section.offset + head_len;
            let location = BlockLocation { archive, offset, len: section.data.len() as u32 };
            self.blocks.entry(Key::of(&section.cid)).or_insert(location);

            if self.blocks.len() > MAX_BLOCKS {
                let reason = format!(
                    "the archives have more than {MAX_BLOCKS} blocks; use fewer archives at a time"
                );
                return Err(ArchiveError::Unusable(reason));
            }
            progress(self.blocks.len() as u64);
        }

        Ok(())
    }

    /// Returns the number of archives read, including damaged ones.
    #[must_use]
    pub fn archives(&self) -> usize {
        self.files.len()
    }

    /// Returns descriptions of up to 16 damaged archives.
    #[must_use]
    pub fn damaged(&self) -> &[String] {
        &self.damaged
    }

    /// Reads a block without verifying it again. Returns `None` if no archive contains it.
    ///
    /// # Errors
    /// Fails on an I/O error, including `UnexpectedEof` if the archive has since been truncated.
    pub fn block(&self, id: &Cid) -> std::io::Result<Option<Bytes>> {
        let Some(location) = self.blocks.get(&Key::of(id)) else { return Ok(None) };
        let Some(path) = self.files.get(location.archive as usize) else { return Ok(None) };
        let mut data = vec![0; location.len as usize];
        File::open(path)?.read_exact_at(&mut data, location.offset)?;
        Ok(Some(data.into()))
    }
}
