//! Detects directories that lie inside each other.
//!
//! A backend inside the mountpoint would deadlock: each upload would be a write to the filesystem
//! that is waiting for that upload.

use std::io::{Error, ErrorKind as IoKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::Mount;

use super::error::{BackendError, ErrorKind};

/// Returns whether two directories are the same or one contains the other. Neither has to exist.
///
/// Symlinks are resolved. Bind mounts are detected in two ways: by comparing ancestors by device
/// and inode, and by comparing paths within their own filesystem (`/proc/self/mountinfo`). The
/// second also detects a bind mount of a subdirectory of the other directory.
///
/// # Errors
/// Fails if an existing path component cannot be read.
pub fn overlaps(a: &Path, b: &Path) -> std::io::Result<bool> {
    let a = ResolvedPath::new(a)?;
    let b = ResolvedPath::new(b)?;
    if a.path.starts_with(&b.path) || b.path.starts_with(&a.path) {
        return Ok(true);
    }
    if a.contains(&b)? || b.contains(&a)? {
        return Ok(true);
    }

    overlap_on_device(&a.path, &b.path)
}

/// Returns whether two paths are on one filesystem, and are nested relative to its root.
fn overlap_on_device(a: &Path, b: &Path) -> std::io::Result<bool> {
    let mounts = match Mount::all() {
        Ok(mounts) => mounts,
        // Without /proc, rely on the inode comparison alone.
        Err(error) if error.kind() == IoKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    let Some(a) = DevicePath::locate(a, &mounts) else { return Ok(false) };
    let Some(b) = DevicePath::locate(b, &mounts) else { return Ok(false) };
    Ok(a.device == b.device && (a.path.starts_with(&b.path) || b.path.starts_with(&a.path)))
}

/// Returns the mountpoint of the filesystem that holds a path, or would hold it.
pub fn mount_point_of(path: &Path) -> std::io::Result<PathBuf> {
    let existing = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok());
    let existing = existing.unwrap_or_else(|| path.to_owned());
    let mounts = Mount::all()?;
    match Mount::containing(&existing, &mounts) {
        Some(mount) => Ok(mount.point.clone()),
        None => Ok("/".into()),
    }
}

/// A path whose existing prefix is canonicalised, with the missing components appended.
struct ResolvedPath {
    path: PathBuf,
    /// The longest prefix of `path` that exists.
    existing: PathBuf,
}

impl ResolvedPath {
    fn new(path: &Path) -> std::io::Result<Self> {
        let mut existing = std::path::absolute(path)?;
        let mut missing = PathBuf::new();
        loop {
            match existing.canonicalize() {
                Ok(canonical) => {
                    // Joining an empty path would append a slash.
                    let path = if missing.as_os_str().is_empty() {
                        canonical.clone()
                    } else {
                        canonical.join(&missing)
                    };
                    return Ok(Self { path, existing: canonical });
                }
                Err(error) if error.kind() == IoKind::NotFound => {
                    // `..` after a missing component cannot be resolved reliably.
                    let Some(name) = existing.file_name().map(ToOwned::to_owned) else {
                        return Err(Error::new(
                            error.kind(),
                            "a path through `..` that does not exist",
                        ));
                    };

                    missing = if missing.as_os_str().is_empty() {
                        PathBuf::from(name)
                    } else {
                        Path::new(&name).join(&missing)
                    };
                    existing.pop();
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns whether this directory is an ancestor of `inner`, by device and inode.
    fn contains(&self, inner: &Self) -> std::io::Result<bool> {
        // A directory that does not exist has no inode to compare.
        if self.path != self.existing {
            return Ok(false);
        }

        let outer = std::fs::metadata(&self.path)?;
        for ancestor in inner.existing.ancestors() {
            let meta = std::fs::metadata(ancestor)?;
            if (meta.dev(), meta.ino()) == (outer.dev(), outer.ino()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A path as its filesystem sees it, wherever that is mounted.
#[derive(Debug, PartialEq, Eq)]
struct DevicePath<'m> {
    device: &'m str,
    /// The path from the root of the filesystem.
    path: PathBuf,
}

impl<'m> DevicePath<'m> {
    fn locate(path: &Path, mounts: &'m [Mount]) -> Option<Self> {
        let mount = Mount::containing(path, mounts)?;
        let rest = path.strip_prefix(&mount.point).ok()?;
        Some(Self { device: &mount.device, path: mount.root.join(rest) })
    }
}

/// Rejects a backend directory that overlaps the volume directory or the mountpoint.
///
/// # Errors
/// `Invalid`, naming both directories, if they overlap; `Unavailable` if a path cannot be resolved.
pub fn refuse_overlap(
    backend: &Path,
    volume: &Path,
    mountpoint: Option<&Path>,
) -> Result<(), BackendError> {
    let directories = [("volume folder", Some(volume)), ("mountpoint", mountpoint)];
    for (role, directory) in directories {
        let Some(directory) = directory else { continue };
        let is_nested = overlaps(backend, directory).map_err(|error| {
            let backend_path = backend.display();
            let other_path = directory.display();
            let message = format!(
                "cannot tell whether {backend_path} and {other_path} lie inside each other: {error}"
            );
            BackendError::new(ErrorKind::Unavailable, message).caused_by(error)
        })?;

        if is_nested {
            let message = format!(
                "the backend {} and the {role} {} lie inside each other: choose another directory",
                backend.display(),
                directory.display()
            );
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlap_is_seen_through_symlinks_and_before_a_place_exists() {
        let dir = tempfile::tempdir().unwrap();
        let mount = dir.path().join("mount");
        std::fs::create_dir_all(mount.join("inner")).unwrap();
        std::os::unix::fs::symlink(&mount, dir.path().join("alias")).unwrap();
        assert!(overlaps(&dir.path().join("alias/inner/new/er"), &mount).unwrap());
        assert!(overlaps(&mount, &dir.path().join("alias/inner")).unwrap());
        assert!(overlaps(&mount, &mount).unwrap());
        assert!(overlaps(&dir.path().join("no/such"), &dir.path().join("no")).unwrap());
        assert!(!overlaps(&dir.path().join("other"), &mount).unwrap());
        assert!(!overlaps(&dir.path().join("mount2"), &mount).unwrap());
    }

    #[test]
    fn a_bind_mount_of_a_folder_inside_the_other_place_is_seen() {
        let text = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                    30 22 8:1 /real/vol/sub /mnt/a\\040b rw - ext4 /dev/sda1 rw\n\
                    31 22 8:2 / /mnt/disk rw - ext4 /dev/sdb1 rw\n";
        let mounts = Mount::parse_table(text);
        let locate = |path: &str| DevicePath::locate(Path::new(path), &mounts).unwrap();
        let on = |device, path: &str| DevicePath { device, path: path.into() };
        assert_eq!(locate("/mnt/a b/x"), on("8:1", "/real/vol/sub/x"));
        assert_eq!(locate("/real/vol"), on("8:1", "/real/vol"));
        assert_eq!(locate("/mnt/disk/real/vol"), on("8:2", "/real/vol"));
    }

    #[test]
    fn the_message_of_an_overlap_names_both_places() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        let error = refuse_overlap(&volume.join("b"), &volume, None).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert!(error.message.contains("volume folder"), "{error}");
        let mount = dir.path().join("mnt");
        let error = refuse_overlap(dir.path(), &dir.path().join("../v"), Some(&mount)).unwrap_err();
        assert!(error.message.contains("mountpoint"), "{error}");
        refuse_overlap(&dir.path().join("b"), &volume, Some(&mount)).unwrap();
    }
}
