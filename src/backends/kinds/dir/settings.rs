//! The URL settings of a directory backend.

use std::path::PathBuf;

use crate::backends::layout::pack;
use crate::backends::settings::flag;

/// What a directory's URL says of it.
pub(crate) struct DirSettings {
    pub path: PathBuf,
    /// Small blocks share files.
    pub packs: bool,
    pub pack_size: usize,
}

impl DirSettings {
    pub fn of(path: PathBuf) -> Self {
        Self { path, packs: true, pack_size: pack::BYTES }
    }

    /// Takes a parameter; `None` when it is none of these.
    pub fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Some(match key {
            "packs" => flag(key, value).map(|yes| self.packs = yes),
            pack::PACK_SIZE => pack::size(value).map(|size| self.pack_size = size),
            _ => return None,
        })
    }

    /// What goes into packs there.
    pub fn limits(&self) -> pack::Limits {
        if self.packs {
            pack::Limits::small_files(self.pack_size)
        } else {
            pack::Limits::none(self.pack_size)
        }
    }
}
