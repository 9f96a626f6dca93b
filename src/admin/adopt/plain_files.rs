//! Writes files of the volume into the work directory of a plain folder, and reads them back.
//!
//! Each file is first created under a temporary name in its work directory, and is verified there.
//! An [`Item`] is one such file, with all its hard links.

use std::io;
use std::path::Path;
use std::sync::Arc;

use cairnfs_archive::copy::directory::create_empty;
use cairnfs_base::runtime::Directory;
use cairnfs_base::types::{FileKind, Ino};
use cairnfs_vfs::Vfs;
use rustix::fs::Advice;

use super::attributes::Attributes;
use super::contents::VolumeFile;
use super::folder::{Folder, open_for_reading};
use super::ledger::Item;

/// The source and the destination of the files that `cairn leave` writes.
#[derive(Clone, Copy)]
pub(super) struct PlainFiles<'p> {
    pub vfs: &'p Arc<Vfs>,
    pub folder: &'p Folder,
    pub work_directory: &'p Directory,
}

impl PlainFiles<'_> {
    /// Creates an item in the work directory. `copied` receives the progress in bytes.
    pub fn write(&self, item: &Item, copied: &mut dyn FnMut(u64)) -> io::Result<()> {
        let vfs = self.vfs;
        let ino = item.inode()?;
        let attributes = Attributes::of_inode(vfs, ino).map_err(io::Error::other)?;
        let path = self.work_directory.entry(item.first().work_name());
        let plain = create_empty(&path, attributes.kind, &attributes.target, attributes.rdev)?;
        if attributes.kind != FileKind::File {
            return Ok(());
        }

        VolumeFile::open(vfs, ino)?.copy_to(&plain, copied)?;
        // `syncfs` does not reach a FUSE filesystem, such as NTFS-3G.
        if self.folder.is_fuse()? { plain.sync_all() } else { Ok(()) }
    }

    /// Returns whether the entry at `path` has the content of the volume's inode `ino`, whose
    /// attributes are `expected`. Unless both are regular files, their kind, link target and device
    /// number are compared instead.
    pub fn has_content(&self, path: &Path, ino: Ino, expected: &Attributes) -> io::Result<bool> {
        let found = Attributes::of_plain(path)?;
        if found.kind != FileKind::File || expected.kind != FileKind::File {
            return Ok(found.kind == expected.kind
                && found.target == expected.target
                && found.rdev == expected.rdev);
        }
        let plain = open_for_reading(path)?;
        // Drop the cached pages, so that the comparison reads from the disk.
        rustix::fs::fadvise(&plain, 0, None, Advice::DontNeed)?;
        VolumeFile::open(self.vfs, ino)?.equals(&plain)
    }

    /// Reads a synced item back from the disk, and fails unless it equals the volume's file.
    pub fn verify(&self, item: &Item) -> io::Result<()> {
        let ino = item.inode()?;
        let attributes = Attributes::of_inode(self.vfs, ino).map_err(io::Error::other)?;
        if self.has_content(
            &self.work_directory.entry(item.first().work_name()),
            ino,
            &attributes,
        )? {
            return Ok(());
        }
        Err(io::Error::other("the disk returned other bytes than were written"))
    }
}
