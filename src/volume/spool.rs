//! *Spool* directories, which hold the temporary files of exports and imports.
//!
//! An import builds its tree under a hidden name and renames it when complete. It records that name
//! in its spool directory before creating anything. After a crash, the next open removes the
//! partial tree and then the spool directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::if_exists;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{Checks, MetadataError};
use cairnfs_vfs::VfsError;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::handle::Volume;
use super::lookup::vfs_failure;

/// The newest format of `place.json`.
const FORMAT: u32 = 1;
/// The file in a spool directory that records where the import builds its tree.
const TARGET_FILE: &str = "place.json";

/// The number of directory entries that a removal reads at a time.
const PAGE_ENTRIES: usize = 1024;

/// The location of an import's temporary tree, stored in `place.json`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ImportTarget {
    format: u32,
    /// The inode number of the directory that contains the tree.
    parent: u64,
    /// The hidden name of the tree.
    name: String,
}

/// A directory that is removed once it has been emptied.
struct PendingRemoval {
    parent: Ino,
    name: Name,
    ino: Ino,
}

/// A spool directory, removed on drop.
pub struct Spool(TempDir);

/// Returns the folder that contains all spool directories of a volume.
fn spool_root(volume: &Path) -> PathBuf {
    volume.join("spool")
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

impl Spool {
    pub fn new(volume: &Path) -> io::Result<Self> {
        let folder = spool_root(volume);
        match fs::create_dir(&folder) {
            Ok(()) => sync_dir(volume)?,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
        Ok(Self(tempfile::tempdir_in(folder)?))
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Durably records the import's location. Call this before creating `name` in `parent`.
    pub fn record(&self, parent: Ino, name: &Name) -> io::Result<()> {
        debug_assert!(name.is_hidden(), "a name that a user may have chosen would be removed");

        let name = String::from_utf8_lossy(name.as_bytes()).into_owned();
        let target = ImportTarget { format: FORMAT, parent: parent.0, name };
        let mut file = File::create_new(self.path().join(TARGET_FILE))?;
        file.write_all(&serde_json::to_vec(&target)?)?;
        file.sync_all()?;
        sync_dir(self.path())?;
        if let Some(spool_folder) = self.path().parent() {
            sync_dir(spool_folder)?;
        }
        Ok(())
    }

    /// Keeps the directory, so that the next open cleans up the import.
    pub fn leave(self) {
        let path = self.0.keep();
        tracing::warn!(
            path = %path.display(),
            "a partial import remains; the next mount removes it"
        );
    }
}

impl Volume {
    /// Removes the leftovers of interrupted exports and imports.
    pub(crate) fn clear_spool(&self) -> Result<()> {
        let Some(entries) = if_exists(fs::read_dir(spool_root(&self.dir)))? else {
            return Ok(());
        };
        for entry in entries {
            let path = entry?.path();
            if let Some(target) = read_target(&path)? {
                tracing::info!(
                    name = target.name,
                    "removing whatever an import or upload has left"
                );
                let name = Name::new(target.name.into_bytes()).map_err(failed)?;
                self.remove_import(Ino(target.parent), &name)?;
            }
            fs::remove_dir_all(&path)?;
        }

        Ok(())
    }

    /// Durably removes the tree of a failed import, so that no part of it reappears after a power
    /// failure.
    #[doc(hidden)]
    pub fn remove_import(&self, parent: Ino, name: &Name) -> Result<()> {
        self.remove_tree(parent, name, Checks::IgnoreFlags)?;
        // The removal has bypassed the kernel, so its cached listing of `parent` is stale.
        self.vfs.invalidate_listing(parent);
        self.namespace.engine().persist().map_err(failed)
    }

    /// Recursively removes a file or directory that the kernel has never looked up.
    #[doc(hidden)]
    pub fn remove_tree(&self, parent: Ino, name: &Name, checks: Checks) -> Result<()> {
        let fs_error = |error| vfs_failure(error, "clean-up of an import");
        let (top, record) = match self.vfs.lookup(parent, name) {
            Err(VfsError::Metadata(MetadataError::NotFound)) => return Ok(()),
            found => found.map_err(fs_error)?,
        };
        if record.kind != FileKind::Directory {
            return self.vfs.remove_unannounced(parent, name, checks).map_err(fs_error);
        }

        let mut stack = vec![PendingRemoval { parent, name: name.clone(), ino: top }];
        while let Some(PendingRemoval { parent, name, ino }) = stack.pop() {
            let page = self.namespace.read_directory(ino, 0, PAGE_ENTRIES)?;
            if page.entries.is_empty() {
                self.vfs.remove_unannounced(parent, &name, checks).map_err(fs_error)?;
                continue;
            }

            // Visit the directory again after its children, to remove its next page or itself.
            stack.push(PendingRemoval { parent, name, ino });
            for (child, dentry) in page.entries {
                if dentry.kind == FileKind::Directory {
                    stack.push(PendingRemoval { parent: ino, name: child, ino: dentry.ino });
                } else {
                    self.vfs.remove_unannounced(ino, &child, checks).map_err(fs_error)?;
                }
            }
        }

        Ok(())
    }
}

/// Reads `place.json`, or returns `None` if the import created nothing. The file is synced before
/// the tree is created, so a truncated file also means `None`.
fn read_target(folder: &Path) -> Result<Option<ImportTarget>> {
    let path = folder.join(TARGET_FILE);
    let text = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        // A stray file in the spool folder does not belong to an import.
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => return Ok(None),
        text => text?,
    };

    match serde_json::from_slice::<ImportTarget>(&text) {
        Ok(target) if target.format <= FORMAT => Ok(Some(target)),
        Ok(target) => Err(failed(format!(
            "{} has format {}; this cairn supports format {FORMAT}; use a newer one",
            path.display(),
            target.format
        ))),
        Err(error) => {
            tracing::warn!(
                path = %path.display(),
                %error,
                "an import was interrupted before it created any file"
            );
            Ok(None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn left_spool_remains_even_if_warnings_are_not_logged() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::new(dir.path()).unwrap();
        let path = spool.path().to_owned();
        spool.record(Ino(7), &Name::hidden()).unwrap();

        tracing::subscriber::with_default(tracing::subscriber::NoSubscriber::new(), || {
            spool.leave();
        });
        assert!(read_target(&path).unwrap().is_some());
    }

    #[test]
    fn import_target_round_trips_unless_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        let spool = Spool::new(dir.path()).unwrap();
        assert_eq!(read_target(spool.path()).unwrap(), None);
        let name = ".cairn-import-67e55044-10b1-426f-9247-bb680e5fe0c8";
        spool.record(Ino(7), &Name::new(name).unwrap()).unwrap();
        let target = ImportTarget { format: 1, parent: 7, name: name.into() };
        assert_eq!(read_target(spool.path()).unwrap(), Some(target));

        let file = spool.path().join("place.json");
        assert_eq!(
            fs::read_to_string(&file).unwrap(),
            format!(r#"{{"format":1,"parent":7,"name":"{name}"}}"#)
        );

        fs::write(&file, r#"{"format":1,"par"#).unwrap();
        assert_eq!(read_target(spool.path()).unwrap(), None);
        fs::write(&file, r#"{"format":2,"parent":7,"name":"x"}"#).unwrap();
        assert!(read_target(spool.path()).is_err());
    }
}
