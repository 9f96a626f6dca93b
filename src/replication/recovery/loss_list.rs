//! Writes the complete list of the files that a recovery could not restore.
//!
//! The report of a recovery names only the first few. This list is a file in the volume directory,
//! with one line for each.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use cairnfs_base::types::{Ino, Name, printable_path};
use cairnfs_metadata::{MetadataError, Namespace};

/// The way in which a recovery has lost a file or its changes.
#[derive(Debug, Clone, Copy)]
pub enum Loss {
    /// The file has an earlier content than its last one.
    RolledBack,
    /// The file was removed, because no backend has its last content or a known earlier one.
    Removed,
    /// No reachable backend has the file's content.
    Unreadable,
    /// Damage in the journal has destroyed a change to the file.
    Outdated,
    /// `recover --full` has found no intact copy of the file.
    NotDownloaded,
}

impl Loss {
    /// Returns the first column of the list.
    fn label(self) -> &'static str {
        match self {
            Self::RolledBack => "rolled_back",
            Self::Removed => "removed",
            Self::Unreadable => "unreadable",
            Self::Outdated => "outdated",
            Self::NotDownloaded => "not_downloaded",
        }
    }
}

/// Appends a line to the list for each loss. The file is created with the first line. The default
/// value has no file, and records nothing.
#[derive(Default)]
pub struct LossList {
    path: Option<PathBuf>,
    file: Option<BufWriter<File>>,
}

impl LossList {
    /// Returns where the list of the volume in `dir` is.
    pub fn path_in(dir: &Path) -> PathBuf {
        dir.join("lost-files.txt")
    }

    /// Returns a list that appends to the file in the volume directory `dir`.
    pub fn of_volume(dir: &Path) -> Self {
        Self { path: Some(Self::path_in(dir)), file: None }
    }

    /// Records the loss of the entry `name` in the directory `parent`.
    pub fn add(
        &mut self,
        loss: Loss,
        namespace: &Namespace,
        parent: Ino,
        name: &Name,
    ) -> Result<(), MetadataError> {
        if self.path.is_none() {
            return Ok(());
        }
        self.add_path(loss, &path_of_entry(namespace, parent, name)?)
    }

    /// Records the loss of the file at `path`, which starts at the root of the volume.
    pub fn add_path(&mut self, loss: Loss, path: &[u8]) -> Result<(), MetadataError> {
        let Some(list) = &self.path else { return Ok(()) };
        let cannot_write = |error: io::Error| {
            MetadataError::Storage(format!("cannot write {}: {error}", list.display()))
        };
        let file = match &mut self.file {
            Some(file) => file,
            unopened => {
                let file = File::options().create(true).append(true).open(list);
                unopened.insert(BufWriter::new(file.map_err(cannot_write)?))
            }
        };
        writeln!(file, "{}\t{}", loss.label(), printable_path(path)).map_err(cannot_write)
    }

    /// Makes the list durable.
    pub fn finish(self) -> io::Result<()> {
        match self.file {
            Some(file) => file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all(),
            None => Ok(()),
        }
    }
}

/// Returns the path of a directory's entry, from the root of the volume.
pub(super) fn path_of_entry(
    namespace: &Namespace,
    parent: Ino,
    name: &Name,
) -> Result<Vec<u8>, MetadataError> {
    let parent = namespace.path_of(parent)?.unwrap_or_default();
    let parent = parent.strip_suffix(b"/").unwrap_or(&parent);
    Ok([parent, b"/", name.as_bytes()].concat())
}
