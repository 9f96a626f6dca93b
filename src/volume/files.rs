//! Whole-file access by path, for programs that use a volume without mounting it.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

use cairnfs_base::types::{Cid, FileKind, Ino, InvalidName, Name};
use cairnfs_metadata::MetadataError;
use cairnfs_vfs::{HandleId, OpenOptions, VfsError};
use rustix::io::Errno;

use super::handle::Volume;

/// Bytes per read or write call, which is also the largest request of a mount.
const CHUNK_BYTES: usize = 1 << 20;

const DIRECTORY_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;

/// Paths start at the volume's root, with or without a leading `/`. They may not contain `..`,
/// and symbolic links are not followed. [`Volume::vfs`] has the other POSIX operations.
impl Volume {
    /// Creates a directory with mode 0755, owned by this process's user.
    ///
    /// # Errors
    /// Fails if the path exists or its parent does not.
    pub fn create_dir(&self, path: impl AsRef<Path>) -> Result<(), VfsError> {
        self.create_node(&split_path(path.as_ref())?, FileKind::Directory, DIRECTORY_MODE).map(drop)
    }

    /// Replaces the content of a file in place, then waits as `fsync` does. A missing file is
    /// created with mode 0644, owned by this process's user.
    ///
    /// # Errors
    /// Fails if the parent is missing, the path is not a regular file, or the data cannot be made
    /// durable. The file may then hold a part of `data`.
    pub fn write_file(&self, path: impl AsRef<Path>, data: &[u8]) -> Result<(), VfsError> {
        let names = split_path(path.as_ref())?;
        let ino = match self.vfs.resolve(&names) {
            Err(VfsError::Metadata(MetadataError::NotFound)) => {
                self.create_node(&names, FileKind::File, FILE_MODE)?
            }
            found => found?,
        };

        let options = OpenOptions { write: true, truncate: true, ..OpenOptions::default() };
        self.with_file(ino, options, |handle| {
            for (index, chunk) in data.chunks(CHUNK_BYTES).enumerate() {
                self.vfs.write(handle, (index * CHUNK_BYTES) as u64, chunk)?;
            }
            self.vfs.fsync(handle)
        })
    }

    /// Reads a whole file into memory. Blocks that are not stored locally are fetched.
    ///
    /// # Errors
    /// Fails if the path is not a regular file, or no intact copy of a block can be reached.
    pub fn read_file(&self, path: impl AsRef<Path>) -> Result<Vec<u8>, VfsError> {
        let ino = self.vfs.resolve(&split_path(path.as_ref())?)?;
        self.with_file(ino, OpenOptions::default(), |handle| {
            let mut data = Vec::new();
            let mut chunk = vec![0; CHUNK_BYTES];
            loop {
                match self.vfs.read(handle, data.len() as u64, &mut chunk)? {
                    0 => return Ok(data),
                    len => data.extend_from_slice(&chunk[..len]),
                }
            }
        })
    }

    /// Returns the CID of a file or directory, including changes that are not committed yet.
    ///
    /// # Errors
    /// Fails if the path does not exist or its changes cannot be committed.
    pub fn cid(&self, path: impl AsRef<Path>) -> Result<Cid, VfsError> {
        let ino = self.vfs.resolve(&split_path(path.as_ref())?)?;
        Ok(self.vfs.link_of(ino)?.cid)
    }

    fn create_node(&self, names: &[Name], kind: FileKind, mode: u32) -> Result<Ino, VfsError> {
        let (name, parents) = names.split_last().ok_or(Errno::EXIST)?;
        let parent = self.vfs.resolve(parents)?;
        let uid = rustix::process::geteuid().as_raw();
        let gid = rustix::process::getegid().as_raw();
        let rdev = 0;
        let symlink_target = b"";
        Ok(self.vfs.make(parent, name, kind, (mode, rdev), (uid, gid), symlink_target)?.ino)
    }

    /// Calls `work` with an open handle, which is released even if `work` fails.
    fn with_file<T>(
        &self,
        ino: Ino,
        options: OpenOptions,
        work: impl FnOnce(HandleId) -> Result<T, VfsError>,
    ) -> Result<T, VfsError> {
        // On a mount the kernel makes this check, so `open_file` does not.
        match self.namespace.inode(ino)?.kind {
            FileKind::File => {}
            FileKind::Directory => return Err(Errno::ISDIR.into()),
            _ => return Err(Errno::INVAL.into()),
        }

        let handle = self.vfs.open_file(ino, options)?;
        let result = work(handle);
        let released = self.vfs.release(handle);
        result.and_then(|value| released.map(|()| value))
    }
}

/// Splits a path into the names of its components. Fails for an invalid name, such as `..`.
fn split_path(path: &Path) -> Result<Vec<Name>, Errno> {
    let parts = path.components().filter(|c| !matches!(c, Component::RootDir | Component::CurDir));
    let name = |part: Component<'_>| match Name::new(part.as_os_str().as_bytes()) {
        Ok(name) => Ok(name),
        Err(InvalidName::TooLong) => Err(Errno::NAMETOOLONG),
        Err(InvalidName::Malformed) => Err(Errno::INVAL),
    };
    parts.map(name).collect()
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid::of_raw;

    use super::*;
    use crate::{CreateOptions, VolumeMode};

    #[test]
    fn files_round_trip_by_path() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("volume");
        Volume::create(&dir, &CreateOptions::new(Vec::new())).unwrap();
        let volume = Volume::open(&dir, &VolumeMode::default()).unwrap();
        let large: Vec<u8> = (0..2 * CHUNK_BYTES + 7).map(|n| (n % 251) as u8).collect();
        volume.create_dir("a").unwrap();
        volume.write_file("/a/b", &large).unwrap();
        assert!(volume.read_file("./a/b").unwrap() == large);

        volume.write_file("a/b", b"short").unwrap();
        assert_eq!(volume.read_file("a/b").unwrap(), b"short");
        assert_eq!(volume.cid("a/b").unwrap(), of_raw(b"short"));

        for (path, errno) in
            [("a", Errno::ISDIR), ("missing/b", Errno::NOENT), ("a/../b", Errno::INVAL)]
        {
            let expected = VfsError::from(errno).errno();
            assert_eq!(volume.write_file(path, b"").unwrap_err().errno(), expected, "{path}");
            assert_eq!(volume.read_file(path).unwrap_err().errno(), expected, "{path}");
        }
        assert_eq!(volume.vfs.open_handles(), 0);
        volume.close().unwrap();
    }
}
