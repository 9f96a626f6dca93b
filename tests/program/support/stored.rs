//! Finds data on a directory backend, whether it is in a pack or in a file of its own.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A place where a backend has some bytes.
#[derive(Debug)]
pub struct Stored {
    pub path: PathBuf,
    pub offset: u64,
}

impl Stored {
    /// Flips a bit of the byte at `offset` in the bytes that were found.
    pub fn flip(&self, offset: u64) {
        let file = fs::File::options().read(true).write(true).open(&self.path).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, self.offset + offset).unwrap();
        file.write_all_at(&[byte[0] ^ 1], self.offset + offset).unwrap();
    }
}

/// Returns the files with blocks of at least `min_bytes`, sorted. Packs sort by their age.
pub fn data_files(backend: &Path, min_bytes: u64) -> Vec<PathBuf> {
    let entries = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten();
    let shards = entries(backend.join("blocks")).map(|shard| shard.unwrap().path());
    let files = shards.chain([backend.join("packs")]).flat_map(entries);

    let mut paths: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    paths.retain(|path| path.metadata().is_ok_and(|metadata| metadata.len() >= min_bytes));
    paths.sort();
    paths
}

/// Returns the total size of the blocks and packs.
pub fn data_bytes(backend: &Path) -> u64 {
    let files = data_files(backend, 0);
    files.iter().filter_map(|path| path.metadata().ok()).map(|metadata| metadata.len()).sum()
}

/// Returns the last occurrence of `bytes` in the first file that has one.
pub fn find_stored(backend: &Path, bytes: &[u8]) -> Option<Stored> {
    data_files(backend, bytes.len() as u64).into_iter().find_map(|path| {
        let data = fs::read(&path).ok()?;
        let offset = data.windows(bytes.len()).rposition(|part| part == bytes)?;
        Some(Stored { path, offset: offset as u64 })
    })
}
