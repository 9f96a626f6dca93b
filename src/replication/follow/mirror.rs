//! Keeps the files of the followed checkpoint in the volume's `checkpoints` folder. A follower that
//! becomes the writer then adds a delta to them, and need not write a base first.

use std::collections::HashSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::content::{Profile, import_file};
use cairnfs_base::runtime::Worker;
use cairnfs_metadata::checkpoint::{FileEntry, Manifest};

use crate::checkpoint::transfer::Source;
use crate::error::ReplicationError;

/// Returns whether the file at `path` can be read and has the CID that the manifest lists.
fn is_intact(path: &Path, file: &FileEntry) -> bool {
    let Ok(mut data) = File::open(path) else { return false };
    let hashed = import_file(&Profile::UNIXFS_V1_2025, &mut data, &mut |_, _| Ok(()));
    hashed.is_ok_and(|link| link.cid.to_string() == file.cid)
}

/// Returns the path of a checkpoint file, after downloading it if necessary.
pub(super) fn fetch(
    dir: &Path,
    file: &FileEntry,
    sources: &[Source<'_>],
) -> Result<PathBuf, ReplicationError> {
    let path = dir.join(Manifest::local_name(file));
    if is_intact(&path, file) {
        return Ok(path);
    }

    fs::create_dir_all(path.parent().unwrap_or(dir))?;
    let root = file.cid.parse().map_err(std::io::Error::other)?;
    let mut failure = BackendError::new(ErrorKind::Unavailable, "no backend is reachable").into();
    for source in sources {
        match source.file(root, file.bytes, &path) {
            Ok(()) => return Ok(path),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Deletes everything in `dir` but the files of `manifest`.
pub(super) fn prune(dir: &Path, manifest: &Manifest) -> std::io::Result<()> {
    let names: Vec<String> = manifest.files().map(Manifest::local_name).collect();
    // A file in a subfolder keeps that whole folder.
    let kept: HashSet<&str> = names.iter().filter_map(|name| name.split('/').next()).collect();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_name().to_str() {
            Some(name) if kept.contains(name) => {}
            _ if entry.file_type()?.is_dir() => fs::remove_dir_all(entry.path())?,
            _ => fs::remove_file(entry.path())?,
        }
    }

    Ok(())
}

/// Deletes the manifests in `dir`. Only a writer has them, so they would make the follower's copy
/// of the metadata look like a writer's.
pub(super) fn remove_manifests(dir: &Path) -> std::io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "json") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// The background download of a base that the follower does not need now, but would need to become
/// the writer.
#[derive(Default)]
pub(super) struct BaseDownload(Option<JoinHandle<()>>);

impl BaseDownload {
    /// Starts downloading the base of `manifest` into `dir`. Does nothing while an earlier base is
    /// being downloaded.
    pub fn start(
        &mut self,
        dir: &Path,
        manifest: &Manifest,
        sources: &[Source<'_>],
    ) -> std::io::Result<()> {
        if self.0.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return Ok(());
        }

        let dir = dir.to_owned();
        let files = manifest.base.files.clone();
        let owned_sources: Vec<_> = sources
            .iter()
            .map(|source| (Arc::clone(source.backend), source.bridge.clone()))
            .collect();
        let download = move || {
            let sources: Vec<_> =
                owned_sources.iter().map(|(backend, bridge)| Source { backend, bridge }).collect();
            if let Err(error) =
                files.iter().try_for_each(|file| fetch(&dir, file, &sources).map(drop))
            {
                tracing::warn!(%error, "cannot download the new base; a takeover will");
            }
        };
        self.0 = Some(Worker::new("cairn-mirror").spawn(download)?);
        Ok(())
    }

    /// Waits for the running download. Call this before downloading the base in another way.
    pub fn wait(&mut self) {
        if self.0.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the download of a base has panicked");
        }
    }
}
