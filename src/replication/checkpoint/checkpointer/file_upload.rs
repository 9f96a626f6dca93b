//! Uploads the Parquet files of one checkpoint to a backend.
//!
//! New checkpoints are written during an upload, and they may remove files that it has not reached
//! yet. A local file may also be damaged. In both cases the upload is abandoned, and the caller
//! continues with the newer checkpoint.

use std::path::Path;

use cairnfs_metadata::checkpoint::{FileEntry, Manifest};

use crate::checkpoint::transfer::{Source, is_missing, upload, upload_missing};
use crate::error::Result;

/// The files of a checkpoint that one backend lacks.
pub(super) struct FileUpload<'m> {
    pub manifest: &'m Manifest,
    /// The newest checkpoint that the backend is known to hold, or 0. Its files are skipped.
    pub held_sequence: u64,
    /// Whether the backend may have lost a checkpoint that this session has already uploaded.
    pub is_repair: bool,
}

impl<'m> FileUpload<'m> {
    /// Uploads the files from the local folder `dir`. Stops at the first one that is missing or
    /// damaged there, and returns it.
    pub fn run(&self, dir: &Path, source: &Source<'_>) -> Result<Option<&'m FileEntry>> {
        let manifest = self.manifest;
        let backend = source.backend;

        // A new session publishes the whole checkpoint, most of which the backend already has, so
        // present blocks are normally skipped. A full upload also replaces damaged blocks, which a
        // repair needs and a local disk does cheaply.
        let upload_file =
            if self.is_repair || backend.kind() == "dir" { upload } else { upload_missing };

        // The newest deltas go first, because they are merged and removed during a long upload.
        let files = manifest.deltas.iter().rev().chain(&manifest.base.files);
        for file in files.filter(|file| file.sequence > self.held_sequence) {
            let path = dir.join(Manifest::local_name(file));
            match upload_file(source.bridge, backend, &path) {
                Ok(id) if id.to_string() == file.cid => {}
                Err(error) if !is_missing(&error) => return Err(error),
                // The file is gone, or does not match its CID.
                _ => return Ok(Some(file)),
            }
        }
        Ok(None)
    }
}
