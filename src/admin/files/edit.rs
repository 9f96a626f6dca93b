//! Creates directories, and renames and deletes entries, with the permissions of an HTTP caller.
//!
//! Each entry is checked and then changed under the lock of the [`NameEditor`], so two requests
//! cannot interleave there. An edit is durable before it is reported as a success.

use super::access::{FileOwner, denied, may_change, may_reach, principal};
use super::names::{EntryPath, ExistingEntry, NameEditor};
use super::upload::resolve_entry;
use crate::admin::pin::format::display_path;
use crate::metadata::{InodeRecord, Principal};
use crate::protocol::auth::Access;
use crate::protocol::handler::{Expected, Progress, ProgressReport};
use crate::protocol::operations::files::{EditFiles, EditedFiles, FileEdit};
use crate::types::error::{Result, busy, failed, not_found, usage};
use crate::types::{FileKind, Ino, printable_path};
use crate::vfs::HIDDEN;
use crate::volume::Volume;
use crate::volume::lookup::vfs_failure;

/// Applies one edit and makes it durable.
pub(crate) fn edit(
    volume: &Volume,
    names: &NameEditor,
    EditFiles { path, edit, user }: EditFiles,
    progress: Progress<'_>,
) -> Result<EditedFiles> {
    let editor = Editor { volume, names, access: user.map_or(Access::All, Access::User) };
    let entry = editor.resolve(&path)?;
    let mut edited = EditedFiles { path: display_path(&path), to: None, entries: 1 };
    match edit {
        FileEdit::CreateDirectory => editor.create_directory(&entry)?,
        FileEdit::Rename { to } => {
            editor.rename(&entry, &editor.resolve(&to)?)?;
            edited.to = Some(display_path(&to));
        }
        FileEdit::Delete { recursive: false } => editor.delete(&entry)?,
        FileEdit::Delete { recursive: true } => {
            edited.entries = editor.delete_tree(entry, progress)?;
        }
    }

    volume.namespace.engine().persist().map_err(failed)?;
    Ok(edited)
}

/// Makes the changes of one request, as the user in `access`.
struct Editor<'e> {
    volume: &'e Volume,
    names: &'e NameEditor,
    access: Access,
}

/// A directory that is being emptied.
struct OpenDirectory {
    entry: EntryPath,
    ino: Ino,
    /// Cookie of the last entry visited.
    after: u64,
}

impl Editor<'_> {
    fn resolve(&self, path: &[u8]) -> Result<EntryPath> {
        may_reach(self.volume, &self.access, path)?;
        resolve_entry(self.volume, path)
    }

    /// Returns an entry that exists and that the caller may rename or remove.
    fn require_existing(&self, entry: &EntryPath) -> Result<ExistingEntry> {
        may_change(self.volume, &self.access, entry)?;
        let missing = || not_found(format!("{} does not exist", entry.what));
        entry.check(self.volume, &Expected::Whatever)?.ok_or_else(missing)
    }

    /// Checks that the caller may create the entry. Returns the owner, as [`may_change`] does.
    fn require_vacant(&self, entry: &EntryPath) -> Result<Option<FileOwner>> {
        let owner = may_change(self.volume, &self.access, entry)?;
        if entry.check(self.volume, &Expected::Whatever)?.is_some() {
            return Err(busy(format!("{} already exists; choose another name", entry.what)));
        }
        Ok(owner)
    }

    fn require_permission(
        &self,
        ino: Ino,
        record: &InodeRecord,
        wanted: u32,
        what: &str,
    ) -> Result<()> {
        let allowed =
            principal(&self.access)?.may(&self.volume.namespace.tree, ino, record, wanted);
        if allowed.map_err(failed)? { Ok(()) } else { Err(denied(what)) }
    }

    fn create_directory(&self, entry: &EntryPath) -> Result<()> {
        let vfs = &self.volume.vfs;
        let _making = vfs.begin_making(entry.parent, &entry.name);
        let _lock = self.names.lock();
        let FileOwner { uid, gid } = self.require_vacant(entry)?.unwrap_or_else(FileOwner::daemon);
        let mode = 0o777;
        let umask = 0o022;
        let rdev = 0;
        let created = vfs.make_masked(
            entry.parent,
            &entry.name,
            FileKind::Directory,
            (mode, umask, rdev),
            (uid, gid),
            b"",
        );
        created.map(drop).map_err(|error| vfs_failure(error, &entry.what))
    }

    fn rename(&self, from: &EntryPath, to: &EntryPath) -> Result<()> {
        let _lock = self.names.lock();
        let ExistingEntry { ino, record } = self.require_existing(from)?;
        self.require_vacant(to)?;
        if record.kind == FileKind::Directory && from.parent != to.parent {
            let depth = from.parents.len();
            if to.parents.starts_with(&from.parents) && to.parents.get(depth) == Some(&from.name) {
                return Err(usage(format!("{} cannot be moved into itself", from.what)));
            }
            // Moving a directory changes its `..` entry.
            self.require_permission(ino, &record, Principal::WRITE, &from.what)?;
        }

        self.names.rename(self.volume, from, to)
    }

    fn delete(&self, entry: &EntryPath) -> Result<()> {
        let _lock = self.names.lock();
        let record = self.require_existing(entry)?.record;
        self.names.remove(self.volume, entry, record.kind)
    }

    /// Deletes a tree like `rm -r`, with a permission check for each entry, and returns the number
    /// of entries. It stops at the first error and never enters another mounted filesystem.
    fn delete_tree(&self, top: EntryPath, progress: Progress<'_>) -> Result<u64> {
        let mut deleted = 0;
        let result = self.delete_entries(top, &mut || {
            deleted += 1;
            progress(ProgressReport { what: "entries deleted".into(), done: deleted, total: None });
        });

        match result {
            Ok(()) => Ok(deleted),
            Err(error) if deleted == 0 => Err(error),
            Err(error) => Err(error.followed_by(&format!("; entries already deleted: {deleted}"))),
        }
    }

    /// Deletes `top` depth first, and calls `on_delete` after each entry.
    fn delete_entries(&self, top: EntryPath, on_delete: &mut dyn FnMut()) -> Result<()> {
        let mut open_directories = Vec::new();
        let mut unvisited = Some(top);
        loop {
            if self.volume.shutdown.is_triggered() {
                return Err(busy("the volume is being unmounted"));
            }

            if let Some(entry) = unvisited.take() {
                let ExistingEntry { ino, record } = self.require_existing(&entry)?;
                if record.kind == FileKind::Directory {
                    self.require_permission(ino, &record, Principal::READ, &entry.what)?;
                    open_directories.push(OpenDirectory { entry, ino, after: 0 });
                } else {
                    self.delete(&entry)?;
                    on_delete();
                }
            }

            let Some(directory) = open_directories.last_mut() else { return Ok(()) };
            // Take the next entry of the innermost directory, or remove that directory if none is
            // left.
            let page = self.volume.namespace.read_directory(directory.ino, directory.after, 1);
            let Some((name, child)) = page.map_err(failed)?.entries.pop() else {
                self.delete(&directory.entry)?;
                on_delete();
                open_directories.pop();
                continue;
            };
            directory.after = child.cookie;

            // A hidden entry belongs to an upload in progress, which keeps its directory.
            if !name.as_bytes().starts_with(HIDDEN.as_bytes()) {
                let above = &directory.entry;
                let what = format!("{}/{}", above.what, printable_path(name.as_bytes()));
                let parents = above.parents.iter().chain([&above.name]).cloned().collect();
                unvisited = Some(EntryPath { parents, parent: directory.ino, name, what });
            }
        }
    }
}
