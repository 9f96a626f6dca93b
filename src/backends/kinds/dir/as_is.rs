//! Reads the existing files of a directory for the `as_is` layout, which serves ordinary files as
//! blocks without copying or changing them.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc};

use super::blocking::{THREADS, run};
use super::errno;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::as_is::{FileVisitor, Files};

/// Number of entries that the directory walk may buffer ahead of the consumer.
const LISTING_BUFFER: usize = 1024;

/// Read-only access to a directory of files that Cairn does not manage.
pub(crate) struct Folder {
    root: Arc<PathBuf>,
    /// The failure domain: the device that holds the directory.
    domain: String,
    /// Limits the number of blocking calls in progress.
    threads: Arc<Semaphore>,
}

impl Folder {
    /// Opens the directory at `root`.
    ///
    /// # Errors
    /// Fails with the error mapped from errno if `root` is not an accessible directory.
    pub fn open(root: PathBuf) -> Result<Self> {
        let fail = |errno| errno::explain(&root, "read", errno);
        let metadata = std::fs::metadata(&root).map_err(|error| fail(errno::errno_of(&error)))?;
        if !metadata.is_dir() {
            return Err(fail(rustix::io::Errno::NOTDIR));
        }

        let device = metadata.dev();
        let major = rustix::fs::major(device);
        let minor = rustix::fs::minor(device);
        let domain = format!("device:{major}:{minor}");
        Ok(Self { root: Arc::new(root), domain, threads: Arc::new(Semaphore::new(THREADS)) })
    }
}

/// Maps a missing or truncated file to `None`, and any other I/O error to a backend error.
fn none_if_absent<T>(root: &Path, path: &str, result: std::io::Result<T>) -> Result<Option<T>> {
    use std::io::ErrorKind::{NotADirectory, NotFound, UnexpectedEof};
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | UnexpectedEof) => Ok(None),
        Err(error) => Err(errno::explain(&root.join(path), "read", errno::errno_of(&error))),
    }
}

/// Sends the relative path and size of every file below `root` to `sender`. Symbolic links to
/// directories are not followed, because they can form cycles. Paths that are not valid UTF-8 are
/// skipped.
fn walk(root: &Path, sender: &mpsc::Sender<(String, u64)>) -> Result<()> {
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        let fail = |e: std::io::Error| errno::explain(&folder, "list", errno::errno_of(&e));
        for entry in std::fs::read_dir(&folder).map_err(fail)? {
            let entry = entry.map_err(fail)?;
            let path = entry.path();
            if entry.file_type().map_err(fail)?.is_dir() {
                folders.push(path);
                continue;
            }

            // Skip files deleted during the walk and dangling symbolic links.
            let Ok(metadata) = std::fs::metadata(&path) else { continue };
            if !metadata.is_file() {
                continue;
            }
            let Some(name) = path.strip_prefix(root).ok().and_then(Path::to_str) else { continue };

            if sender.blocking_send((name.to_owned(), metadata.len())).is_err() {
                // The receiver is gone, so the rest of the listing is not needed.
                return Ok(());
            }
        }
    }

    Ok(())
}

#[async_trait]
impl Files for Folder {
    fn kind(&self) -> &'static str {
        "dir"
    }

    fn location(&self) -> String {
        self.root.display().to_string()
    }

    fn domain(&self) -> String {
        self.domain.clone()
    }

    async fn list(&self, visit: FileVisitor<'_>) -> Result<()> {
        let (sender, mut receiver) = mpsc::channel(LISTING_BUFFER);
        let producer = run(&self.threads, &self.root, move |root: &PathBuf| walk(root, &sender));
        let consumer = async {
            while let Some((path, len)) = receiver.recv().await {
                visit(path, len)?;
            }
            Ok(())
        };
        tokio::try_join!(producer, consumer).map(drop)
    }

    async fn length(&self, path: &str) -> Result<Option<u64>> {
        let path = path.to_owned();
        let probe = move |root: &PathBuf| {
            let len = std::fs::metadata(root.join(&path)).map(|metadata| metadata.len());
            none_if_absent(root, &path, len)
        };
        run(&self.threads, &self.root, probe).await
    }

    async fn read(&self, path: &str, range: Range<u64>) -> Result<Option<Bytes>> {
        let path = path.to_owned();
        let read = move |root: &PathBuf| {
            let mut data = vec![0; (range.end - range.start) as usize];
            let result = File::open(root.join(&path))
                .and_then(|file| file.read_exact_at(&mut data, range.start));
            Ok(none_if_absent(root, &path, result)?.map(|()| data.into()))
        };
        run(&self.threads, &self.root, read).await
    }

    async fn check(&self) -> Result<()> {
        let check_not_empty = |root: &PathBuf| {
            let fail = |e: std::io::Error| errno::explain(root, "list", errno::errno_of(&e));
            if std::fs::read_dir(root).map_err(fail)?.next().is_none() {
                let text = format!("{} is empty: is the disk mounted?", root.display());
                return Err(BackendError::new(ErrorKind::Unavailable, text));
            }
            Ok(())
        };
        run(&self.threads, &self.root, check_not_empty).await
    }
}
