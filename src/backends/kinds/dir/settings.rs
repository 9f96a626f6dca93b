//! The URL settings of a directory backend.
//!
//! They control the use of packs, which save a file and a sync per block. The settings of a
//! removable disk are only validated here, and are read in `removable`.

use std::path::PathBuf;

use cairnfs_base::types::error::Result;

use crate::layout::pack;
use crate::settings::flag;

/// Settings parsed from the URL of a directory backend.
pub(crate) struct DirSettings {
    pub path: PathBuf,
    /// Whether small blocks, and the data blocks of large files, are grouped into packs.
    pub packs: bool,
    /// Target size of a pack in bytes.
    pub pack_size: usize,
}

impl DirSettings {
    /// Returns the default settings for the directory at `path`.
    pub fn of(path: PathBuf) -> Self {
        Self { path, packs: true, pack_size: pack::BYTES }
    }

    /// Applies a URL parameter. Returns `None` if `key` is not a directory setting.
    pub fn set(&mut self, key: &str, value: &str) -> Option<Result<()>> {
        Some(match key {
            "packs" => flag(key, value).map(|enabled| self.packs = enabled),
            pack::PACK_SIZE => pack::size(value).map(|size| self.pack_size = size),
            _ => return super::removable::check_setting(key, value),
        })
    }

    /// Returns the limits that determine which blocks are packed.
    pub fn limits(&self) -> pack::Limits {
        if self.packs {
            pack::Limits::small_files(self.pack_size)
        } else {
            pack::Limits::none(self.pack_size)
        }
    }
}
