//! Files that are sent over HTTP.
//!
//! A file is written below a hidden name, as an import is, and named when it is whole: a
//! connection that breaks leaves nothing. What it replaces goes through the mount
//! (`name_editor.rs`).

use std::fs::File;
use std::io::{Seek, Write};
use std::sync::Arc;

use serde_json::json;

use super::access::{may_change, may_replace};
use super::info::{info, sync};
use super::names::{EntryPath, NameEditor, found};
use crate::admin::backup::transfer::{import, resolve_new_entry};
use crate::metadata::RenameMode;
use crate::protocol::auth::Access;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::{Expected, Upload, Written};
use crate::types::{FileKind, Name};
use crate::vfs::{HIDDEN, HandleId, Making, OpenOptions};
use crate::volume::Volume;
use crate::volume::lookup::{resolve, split_path, vfs_failure};
use crate::volume::spool::Spool;

/// A file that is being sent.
pub(crate) struct FileUpload {
    volume: Arc<Volume>,
    path: Vec<u8>,
    /// Who sends it.
    access: Access,
    entry: EntryPath,
    /// What may stand there when it is whole, and how that is replaced.
    expected: Expected,
    name_editor: Arc<NameEditor>,
    hidden: Name,
    handle: Option<HandleId>,
    at: u64,
    making: Option<Making>,
    /// Says to the next opening what is to be removed, should this one die.
    spool: Option<Spool>,
}

/// Where a path leads, which may be nothing yet.
pub(crate) fn resolve_entry(volume: &Volume, path: &[u8]) -> Result<EntryPath, Failure> {
    let (mut parents, what) = split_path(path)?;
    let name = parents
        .pop()
        .ok_or_else(|| Failure::new(ErrorCode::Usage, "a file needs a name, not the root"))?;
    if name.as_bytes().starts_with(HIDDEN.as_bytes()) {
        let text = format!("names that begin with {HIDDEN} are cairn's own");
        return Err(Failure::new(ErrorCode::Usage, text));
    }
    let parent = volume.vfs.resolve(&parents).map_err(|e| vfs_failure(e, &what))?;
    Ok(EntryPath { parents, parent, name, what })
}

impl FileUpload {
    /// Begins a file, in place of what is `expected` there.
    pub fn begin(
        volume: Arc<Volume>,
        name_editor: Arc<NameEditor>,
        (path, access): (&[u8], &Access),
        expected: Expected,
    ) -> Result<Box<dyn Upload>, Failure> {
        let entry = resolve_entry(&volume, path)?;
        let owner = may_change(&volume, access, &entry)?;
        let before = entry.check(&volume, &expected)?;
        if before.as_ref().is_some_and(|(_, row)| row.kind != FileKind::File) {
            let text = format!("{} is no file: only files are replaced", entry.what);
            return Err(Failure::new(ErrorCode::Busy, text));
        }
        may_replace(owner, before.as_ref().map(|(_, row)| row), &entry.what)?;
        let (parent, what) = (entry.parent, &entry.what);
        let spool = Spool::new(&volume.dir).map_err(failed)?;
        let hidden = format!("{HIDDEN}{}", uuid::Uuid::new_v4());
        spool.record(parent, &hidden).map_err(failed)?;
        let hidden = Name::new(hidden).map_err(failed)?;
        let making = volume.vfs.begin_making(parent, &entry.name);
        let us = || (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let owner = owner.unwrap_or_else(us);
        let made = volume.vfs.make(parent, &hidden, FileKind::File, (0o644, 0), owner, b"");
        let made = made.map_err(|e| vfs_failure(e, what))?;
        let dressed =
            before.as_ref().map_or(Ok(()), |(ino, row)| making.dress(made.ino, (*ino, row)));
        let mut sent = Self {
            path: path.to_vec(),
            access: access.clone(),
            entry,
            expected,
            name_editor,
            hidden,
            handle: None,
            at: 0,
            making: Some(making),
            spool: Some(spool),
            volume,
        };
        dressed.map_err(|e| vfs_failure(e, &sent.entry.what))?;
        let options = OpenOptions { write: true, ..OpenOptions::default() };
        let handle = sent.volume.vfs.open_file(made.ino, options);
        sent.handle = Some(handle.map_err(|e| vfs_failure(e, &sent.entry.what))?);
        Ok(Box::new(sent))
    }

    fn handle(&self) -> Result<HandleId, Failure> {
        self.handle.ok_or_else(|| failed("the file is closed already"))
    }

    /// Closes it: then it has the copies that the policy waits for. True when it is the first
    /// of its name.
    fn close_and_rename(&mut self) -> Result<bool, Failure> {
        let (vfs, handle, entry) = (Arc::clone(&self.volume.vfs), self.handle()?, &self.entry);
        vfs.flush(handle).map_err(|e| vfs_failure(e, &entry.what))?;
        self.handle = None;
        vfs.release(handle).map_err(|e| vfs_failure(e, &entry.what))?;
        let lock = self.name_editor.lock();
        // It may be another file by now.
        let owner = may_change(&self.volume, &self.access, entry)?;
        let existing = entry.check(&self.volume, &self.expected)?;
        may_replace(owner, existing.as_ref().map(|(_, row)| row), &entry.what)?;
        let is_new = existing.is_none();
        if is_new {
            let (from, to) = ((entry.parent, &self.hidden), (entry.parent, &entry.name));
            if let Err(error) = vfs.rename(from, to, RenameMode::NoReplace) {
                // A program of the mount was faster.
                entry.check(&self.volume, &Expected::Nothing)?;
                return Err(vfs_failure(error, &entry.what));
            }
        } else {
            self.name_editor.replace(&self.volume, &self.hidden, entry)?;
        }
        drop(lock);
        self.making = None;
        self.spool = None;
        // Who is told that it is there finds it after a loss of power.
        self.volume.namespace.engine().persist().map_err(failed)?;
        Ok(is_new)
    }
}

/// Removes a file or an empty directory that is what is `expected`.
pub(crate) fn remove(
    volume: &Volume,
    name_editor: &NameEditor,
    (path, access): (&[u8], &Access),
    expected: &Expected,
) -> Result<(), Failure> {
    let entry = resolve_entry(volume, path)?;
    may_change(volume, access, &entry)?;
    let lock = name_editor.lock();
    let existing = entry.check(volume, expected)?;
    let none = || Failure::new(ErrorCode::NotFound, format!("{} does not exist", entry.what));
    let (_, row) = existing.ok_or_else(none)?;
    name_editor.remove(volume, &entry, row.kind)?;
    drop(lock);
    // Who is told that it is gone does not find it after a loss of power.
    volume.namespace.engine().persist().map_err(failed)
}

/// What is there now, when it has the copies that its policy waits for.
fn written_response(volume: &Volume, path: &[u8], is_new: bool) -> Result<Written, Failure> {
    let reached = sync(volume, path, &mut |_| {})?;
    let mut info = info(volume, path)?;
    info["result"] = json!(reached["result"]);
    let (ino, what) = resolve(volume, path)?;
    let row = volume.vfs.attributes(ino).map_err(|e| vfs_failure(e, &what))?;
    let tag = found(ino, &row).filter(|found| !found.is_directory).map(|found| found.tag());
    Ok(Written { info, tag, is_new })
}

/// A CAR archive that is being sent. All of it is on the disk before any of it is in the tree.
pub(crate) struct ArchiveUpload {
    volume: Arc<Volume>,
    path: Vec<u8>,
    /// Has no name: it is gone when it is closed.
    file: File,
}

impl ArchiveUpload {
    /// Begins a tree at a path that does not exist.
    pub fn begin(volume: Arc<Volume>, path: &[u8]) -> Result<Box<dyn Upload>, Failure> {
        resolve_new_entry(&volume, path)?;
        let file = tempfile::tempfile_in(&volume.dir).map_err(failed)?;
        Ok(Box::new(Self { volume, path: path.to_vec(), file }))
    }
}

impl Upload for ArchiveUpload {
    fn write(&mut self, data: &[u8]) -> Result<(), Failure> {
        self.file.write_all(data).map_err(failed)
    }

    fn finish(mut self: Box<Self>) -> Result<Written, Failure> {
        self.file.rewind().map_err(failed)?;
        let Self { volume, path, file } = *self;
        import(&volume, &path, file, &mut |_| {}).map_err(|failure| match failure.code {
            // What came is damaged, and not what is here.
            ErrorCode::Damaged => Failure { code: ErrorCode::Usage, ..failure },
            _ => failure,
        })?;
        written_response(&volume, &path, true)
    }
}

impl Upload for FileUpload {
    fn write(&mut self, data: &[u8]) -> Result<(), Failure> {
        let handle = self.handle()?;
        self.volume
            .vfs
            .write(handle, self.at, data)
            .map_err(|e| vfs_failure(e, &self.entry.what))?;
        self.at += data.len() as u64;
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<Written, Failure> {
        let is_new = self.close_and_rename()?;
        written_response(&self.volume, &self.path, is_new)
    }
}

impl Drop for FileUpload {
    fn drop(&mut self) {
        let Some(spool) = self.spool.take() else { return };
        if let Some(handle) = self.handle.take()
            && let Err(error) = self.volume.vfs.release(handle)
        {
            tracing::warn!(%error, "a file that was sent in part does not close");
        }
        if let Err(left) = self.volume.remove_import(self.entry.parent, &self.hidden) {
            tracing::error!(%left, "a part of a file that was sent cannot be removed now");
            spool.leave();
        }
    }
}
