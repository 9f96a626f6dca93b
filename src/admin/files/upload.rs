//! File and archive uploads over HTTP.
//!
//! Like an import, a file is written under a hidden name and renamed when complete, so a broken
//! connection leaves nothing behind. An existing file is replaced through the mount (see `names`).
//!
//! A file gets its name once it has its replicas, so that a failure cannot cost the file that it
//! replaces. A small new file whose policy accepts degraded writes gets it at once, and its data
//! and name are replicated together.

use std::fs::File;
use std::io::{Seek, Write};
use std::sync::Arc;

use cairnfs_base::types::error::{ErrorCode, Result, busy, failed, not_found, usage};
use cairnfs_base::types::{FileKind, HIDDEN, Ino, Name};
use cairnfs_replication::WriteResult;
use cairnfs_vfs::{HandleId, Making, OpenOptions};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{resolve, split_path, vfs_failure};
use cairnfs_volume::protocol::auth::Access;
use cairnfs_volume::protocol::handler::{Expected, Upload, Written};
use cairnfs_volume::protocol::request::{decode, encode};
use cairnfs_volume::spool::Spool;

use super::access::{FileOwner, authorize_change, authorize_replacement};
use super::hidden_names::HiddenName;
use super::info::{describe, sync};
use super::names::{EntryPath, ExistingEntry, NameEditor, describe_inode};
use crate::backup::car_import::{Unpacking, import};
use crate::backup::transfer::resolve_new_entry;

/// A new file up to this size gets its name before its replicas. A larger one would gain little,
/// and a recovery from the middle of its upload would report it as lost.
const MAX_EARLY_BYTES: u64 = 4 << 20;

/// A file upload in progress.
pub struct FileUpload {
    volume: Arc<Volume>,
    path: Vec<u8>,
    /// The uploader's identity.
    access: Access,
    entry: EntryPath,
    /// Precondition on the target, checked again when the upload completes.
    expected: Expected,
    name_editor: Arc<NameEditor>,
    /// The name of the file until it is complete.
    hidden_name: Name,
    ino: Ino,
    /// `None` once the file is closed.
    handle: Option<HandleId>,
    offset: u64,
    /// Keeps the kernel from caching the target's name. `None` once the file has that name.
    making: Option<Making>,
    /// Records the hidden file, so that the next open removes it after a crash.
    spool: Option<Spool>,
}

/// Resolves the parent directory of `path`. The entry itself need not exist.
pub fn resolve_entry(volume: &Volume, path: &[u8]) -> Result<EntryPath> {
    let (mut parents, what) = split_path(path)?;
    let name = parents.pop().ok_or_else(|| usage("the path must name a file, not the root"))?;
    if name.as_bytes().starts_with(HIDDEN.as_bytes()) {
        return Err(usage(format!("names that begin with {HIDDEN} are reserved")));
    }
    let parent = volume.vfs.resolve(&parents).map_err(|e| vfs_failure(e, &what))?;
    Ok(EntryPath { parents, parent, name, display_path: what })
}

impl FileUpload {
    /// Starts an upload to `path`, whose current state must match `expected`.
    pub fn begin(
        volume: Arc<Volume>,
        name_editor: Arc<NameEditor>,
        path: &[u8],
        access: &Access,
        expected: Expected,
    ) -> Result<Box<dyn Upload>> {
        let entry = resolve_entry(&volume, path)?;
        let owner = authorize_change(&volume, access, &entry)?;
        let existing = entry.check(&volume, &expected)?;
        if existing.as_ref().is_some_and(|old| old.record.kind != FileKind::File) {
            return Err(busy(format!(
                "{} is not a regular file and cannot be replaced",
                entry.display_path
            )));
        }

        authorize_replacement(
            owner,
            existing.as_ref().map(|old| &old.record),
            &entry.display_path,
        )?;
        let parent = entry.parent;
        let what = &entry.display_path;
        let HiddenName { name: hidden_name, spool, .. } =
            name_editor.hidden_names.take(&volume, parent)?;
        let making = volume.vfs.begin_making(parent, &entry.name);
        let FileOwner { uid, gid } = owner.unwrap_or_else(FileOwner::daemon);

        // A replacement is private until it has the permissions of its predecessor.
        let mode = if existing.is_some() { 0o600 } else { 0o644 };
        let rdev = 0;
        let link_target = b"";
        let created = volume.vfs.make(
            parent,
            &hidden_name,
            FileKind::File,
            (mode, rdev),
            (uid, gid),
            link_target,
        );
        let created = created.map_err(|e| vfs_failure(e, what))?;
        // A replacement inherits the owner, mode and extended attributes of the old file.
        let inherit_result = match &existing {
            Some(ExistingEntry { ino, record }) => making.dress(created.ino, (*ino, record)),
            None => Ok(()),
        };

        // Errors are reported once the upload exists, because dropping it removes the hidden file.
        let mut upload = Self {
            path: path.to_vec(),
            access: access.clone(),
            entry,
            expected,
            name_editor,
            hidden_name,
            ino: created.ino,
            handle: None,
            offset: 0,
            making: Some(making),
            spool: Some(spool),
            volume,
        };

        inherit_result.map_err(|e| vfs_failure(e, &upload.entry.display_path))?;
        let options = OpenOptions { write: true, ..OpenOptions::default() };
        let handle = upload.volume.vfs.open_file(created.ino, options);
        upload.handle = Some(handle.map_err(|e| vfs_failure(e, &upload.entry.display_path))?);
        Ok(Box::new(upload))
    }

    fn handle(&self) -> Result<HandleId> {
        self.handle.ok_or_else(|| failed("the file is already closed"))
    }

    fn close(&mut self) -> Result<()> {
        let handle = self.handle()?;
        self.handle = None;
        self.volume.vfs.release(handle).map_err(|e| vfs_failure(e, &self.entry.display_path))
    }

    /// Returns whether the upload replaces a file. The target may have changed during the upload,
    /// so this repeats the checks. The caller holds the name editor's lock until the rename.
    fn check_target(&self) -> Result<bool> {
        let owner = authorize_change(&self.volume, &self.access, &self.entry)?;
        let existing = self.entry.check(&self.volume, &self.expected)?;
        let old_record = existing.as_ref().map(|old| &old.record);
        authorize_replacement(owner, old_record, &self.entry.display_path)?;
        Ok(existing.is_some())
    }

    /// Gives the file its name, which must be free.
    fn rename_to_free_name(&mut self) -> Result<()> {
        let EntryPath { parent, name, display_path, .. } = &self.entry;
        // An append-only directory accepts a new file.
        let result = self.volume.vfs.rename_ignoring_flags(*parent, &self.hidden_name, name);
        if let Err(error) = result {
            // A process may have created the name through the mount first.
            self.entry.check(&self.volume, &Expected::Nothing)?;
            return Err(vfs_failure(error, display_path));
        }
        self.making = None;
        Ok(())
    }

    /// Names a small file before it has replicas, unless it would replace one, or missing replicas
    /// would fail the upload. Returns whether it has done so.
    fn try_rename_early(&mut self) -> Result<bool> {
        let vfs = &self.volume.vfs;
        let fs_error = |error| vfs_failure(error, &self.entry.display_path);
        if self.offset > MAX_EARLY_BYTES || !vfs.accepts_degraded(self.ino).map_err(fs_error)? {
            return Ok(false);
        }
        vfs.commit_file(self.ino).map_err(fs_error)?;

        let name_editor = Arc::clone(&self.name_editor);
        let _lock = name_editor.lock();
        if self.check_target()? {
            return Ok(false);
        }
        self.close()?;
        self.rename_to_free_name()?;
        Ok(true)
    }

    /// Waits for the replicas that the file's policy requires, and then renames it into place.
    /// Returns `true` if it replaced no file.
    fn replicate_and_rename(&mut self) -> Result<bool> {
        let synced = self.volume.vfs.sync_as_blocks(self.handle()?);
        synced.map_err(|e| vfs_failure(e, &self.entry.display_path))?;
        self.close()?;

        let name_editor = Arc::clone(&self.name_editor);
        let _lock = name_editor.lock();
        if !self.check_target()? {
            self.rename_to_free_name()?;
            return Ok(true);
        }
        name_editor.replace(&self.volume, &self.hidden_name, &self.entry)?;
        self.making = None;
        Ok(false)
    }
}

/// Removes a file or an empty directory if it matches `expected`.
pub fn remove(
    volume: &Volume,
    name_editor: &NameEditor,
    path: &[u8],
    access: &Access,
    expected: &Expected,
) -> Result<()> {
    let entry = resolve_entry(volume, path)?;
    authorize_change(volume, access, &entry)?;
    let lock = name_editor.lock();
    let existing = entry.check(volume, expected)?;
    let missing = || not_found(format!("{} does not exist", entry.display_path));
    let record = existing.ok_or_else(missing)?.record;
    name_editor.remove(volume, &entry, record.kind)?;
    drop(lock);

    // The removal must survive a power failure once success is reported.
    volume.namespace.engine().persist().map_err(failed)
}

/// Describes an uploaded path, whose wait for its replicas has ended with `result`.
fn describe_upload(
    volume: &Volume,
    path: &[u8],
    result: WriteResult,
    is_new: bool,
) -> Result<Written> {
    let mut info = describe(volume, path)?;
    // `Info` holds the result as its serialized name.
    info.result = Some(decode(encode(&result)?)?);
    let (ino, what) = resolve(volume, path)?;
    let record = volume.vfs.attributes(ino).map_err(|e| vfs_failure(e, &what))?;
    // Only a regular file is given an ETag.
    let file = describe_inode(ino, &record).filter(|entry| !entry.is_directory);
    let tag = file.map(|file| file.tag());
    Ok(Written { info: encode(&info)?, tag, is_new })
}

/// A CAR archive upload in progress. The whole archive is spooled to disk before it is imported.
pub struct ArchiveUpload {
    volume: Arc<Volume>,
    path: Vec<u8>,
    /// An anonymous temporary file, deleted on close.
    file: File,
}

impl ArchiveUpload {
    /// Starts an archive upload to a path that does not exist.
    pub fn begin(volume: Arc<Volume>, path: &[u8]) -> Result<Box<dyn Upload>> {
        resolve_new_entry(&volume, path)?;
        let file = tempfile::tempfile_in(&volume.dir)?;
        Ok(Box::new(Self { volume, path: path.to_vec(), file }))
    }
}

impl Upload for ArchiveUpload {
    fn write(&mut self, data: &[u8]) -> Result<()> {
        self.file.write_all(data).map_err(failed)
    }

    fn finish(mut self: Box<Self>) -> Result<Written> {
        self.file.rewind()?;
        let Self { volume, path, file } = *self;
        import(&volume, &path, file, Unpacking::Files, &mut |_| {}).map_err(|failure| {
            match failure.code {
                // The damage is in the client's archive, not in the volume.
                ErrorCode::Damaged => usage(failure),
                _ => failure,
            }
        })?;
        let is_new = true;
        let synced = sync(&volume, &path, &mut |_| {})?;
        describe_upload(&volume, &path, synced.result, is_new)
    }
}

impl Upload for FileUpload {
    fn write(&mut self, data: &[u8]) -> Result<()> {
        let handle = self.handle()?;
        self.volume
            .vfs
            .write(handle, self.offset, data)
            .map_err(|e| vfs_failure(e, &self.entry.display_path))?;
        self.offset += data.len() as u64;
        Ok(())
    }

    fn finish(mut self: Box<Self>) -> Result<Written> {
        let is_new = self.try_rename_early()? || self.replicate_and_rename()?;
        let synced = self.volume.vfs.sync_file(self.ino);
        let result = synced.map_err(|e| vfs_failure(e, &self.entry.display_path))?;

        // The rename is durable now. A replacement goes through the mount, so the kernel may
        // remember its hidden name.
        if let Some(spool) = self.spool.take().filter(|_| is_new) {
            let name = self.hidden_name.clone();
            let hidden = HiddenName { parent: self.entry.parent, name, spool };
            self.name_editor.hidden_names.put_back(hidden);
        }
        describe_upload(&self.volume, &self.path, result, is_new)
    }
}

impl Drop for FileUpload {
    fn drop(&mut self) {
        // The spool is gone once the upload has succeeded, and then there is nothing to remove.
        let Some(spool) = self.spool.take() else { return };
        if let Some(handle) = self.handle.take()
            && let Err(error) = self.volume.vfs.release(handle)
        {
            tracing::warn!(%error, "cannot close a partially uploaded file");
        }

        if let Err(error) = self.volume.remove_import(self.entry.parent, &self.hidden_name) {
            tracing::error!(left = %error, "cannot remove a partially uploaded file");
            spool.leave();
        }
    }
}
