//! An entry of the plain folder as the source of a copy into the volume.
//!
//! The ledger decides which entries are copied when, so a directory is a source without entries.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::path::Path;

use bytes::Bytes;
use cairnfs_archive::backup::error::{BackupError, Result};
use cairnfs_archive::copy::node::{Content, Node};
use cairnfs_archive::copy::path::TreePath;
use cairnfs_archive::copy::source::{FileData, Source, Step, Visit, WriteAt};
use cairnfs_base::types::{Cid, Ino, Name};
use cairnfs_volume::Volume;

use super::attributes::Attributes;
use super::contents::read_chunks;
use super::folder::{Folder, open_for_reading};
use crate::backup::interruption::Interruption;
use crate::backup::sink::{Copied, NewEntry, VolumeSink};

/// An entry of the folder that is about to be copied.
pub(super) struct Original {
    node: Node,
    /// Its immutable and append-only flags, which the caller sets last.
    pub flags: u32,
    /// `None` if the entry has no data to copy.
    file: Option<File>,
}

impl Original {
    pub fn open(folder: &Folder, directory: &Path, name: &OsStr) -> io::Result<Self> {
        let directory = folder.directory(directory)?;
        let path = directory.entry(name);
        let attributes = Attributes::of_plain(&path)?;
        let file = if attributes.size > 0 { Some(open_for_reading(&path)?) } else { None };
        Ok(Self { file, ..Self::without_data(&attributes) })
    }

    pub fn without_data(attributes: &Attributes) -> Self {
        Self { node: attributes.to_node(), flags: attributes.flags, file: None }
    }

    pub fn is_directory(&self) -> bool {
        self.node.is_directory()
    }

    /// Creates the entry as `name` in the directory `parent` of the volume. `on_copied` receives the
    /// length of each piece of data.
    pub fn copy(
        &self,
        volume: &Volume,
        parent: Ino,
        name: &Name,
        on_copied: &mut dyn FnMut(u64),
    ) -> io::Result<Ino> {
        let mut reported_bytes = 0;
        let mut report = |copied: &Copied| {
            on_copied(
                copied.loaded_bytes - std::mem::replace(&mut reported_bytes, copied.loaded_bytes),
            );
            Ok(())
        };

        let interruption = Interruption::new(volume, None);
        let making = volume.vfs.begin_making(parent, name);
        let entry = NewEntry { making: &making, parent, name, shown_path: name.as_bytes() };
        match VolumeSink::new(volume, &interruption, &mut report)
            .copy(self, &entry, &mut |_, _| Ok(()))
        {
            Ok(()) => Ok(volume.namespace.lookup(parent, name).map_err(io::Error::other)?.ino),
            Err(BackupError::Io(error)) => Err(error),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

impl Source for Original {
    fn walk(&self, visit: Visit<'_>) -> Result<()> {
        let path = TreePath::default();
        let created =
            visit(Step::Entry { place: None, path: path.clone(), node: self.node.clone() })?;
        let Some(directory) = created.filter(|_| self.node.is_directory()) else { return Ok(()) };
        visit(Step::Filled { directory, path, node: self.node.clone(), is_complete: false })
            .map(drop)
    }

    fn data(&self) -> &dyn FileData {
        self
    }
}

impl FileData for Original {
    fn has_blocks(&self) -> bool {
        false
    }

    fn block(&self, _root: &Cid, id: &Cid) -> Result<Bytes> {
        Err(BackupError::Failed(format!("a plain file has no block {id}")))
    }

    fn read(&self, content: &Content, write: WriteAt<'_>) -> Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        read_chunks(file, content.size, write)
    }
}
