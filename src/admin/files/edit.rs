//! Creates directories, and renames and deletes entries, with the permissions of an HTTP caller.
//!
//! Each entry is checked and then changed under the lock of the [`NameEditor`], so two requests
//! cannot interleave there. An edit is durable before it is reported as a success.

use cairnfs_base::types::error::{Result, busy, not_found, usage};
use cairnfs_base::types::{FileKind, HIDDEN, Ino, printable_path};
use cairnfs_metadata::{InodeRecord, Principal};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::protocol::auth::Access;
use cairnfs_volume::protocol::handler::{Expected, Progress, ProgressReport};
use cairnfs_volume::protocol::operations::files::{EditFiles, EditedFiles, FileEdit};

use super::access::{FileOwner, authorize_change, authorize_traversal, denied, principal};
use super::names::{EntryPath, ExistingEntry, NameEditor};
use super::upload::resolve_entry;
use crate::pin::format::display_path;

/// Applies one edit and makes it durable.
pub fn edit(
    volume: &Volume,
    name_editor: &NameEditor,
    EditFiles { path, edit, user }: EditFiles,
    progress: Progress<'_>,
) -> Result<EditedFiles> {
    let request =
        EditRequest { volume, name_editor, access: user.map_or(Access::All, Access::User) };
    let entry = request.resolve(&path)?;
    let mut edited =
        EditedFiles { edit: edit.clone(), path: display_path(&path), to: None, entries: 1 };
    match edit {
        FileEdit::CreateDirectory => request.create_directory(&entry)?,
        FileEdit::Rename { to } => {
            request.rename(&entry, &request.resolve(&to)?)?;
            edited.to = Some(display_path(&to));
        }
        FileEdit::Delete { recursive: false } => request.delete(&entry)?,
        FileEdit::Delete { recursive: true } => {
            edited.entries = request.delete_tree(entry, progress)?;
        }
    }

    volume.namespace.engine().persist()?;
    Ok(edited)
}

/// Makes the changes of one request, as the user in `access`.
struct EditRequest<'e> {
    volume: &'e Volume,
    name_editor: &'e NameEditor,
    access: Access,
}

/// A directory that is being emptied.
struct OpenDirectory {
    entry: EntryPath,
    ino: Ino,
    /// The position in the directory (its cookie) of the last entry visited.
    cookie: u64,
}

impl EditRequest<'_> {
    fn resolve(&self, path: &[u8]) -> Result<EntryPath> {
        authorize_traversal(self.volume, &self.access, path)?;
        resolve_entry(self.volume, path)
    }

    /// Returns an entry that exists and that the caller may rename or remove.
    fn require_existing(&self, entry: &EntryPath) -> Result<ExistingEntry> {
        authorize_change(self.volume, &self.access, entry)?;
        let missing = || not_found(format!("{} does not exist", entry.display_path));
        entry.check(self.volume, &Expected::Whatever)?.ok_or_else(missing)
    }

    /// Checks that the caller may create the entry. Returns the owner for the new file.
    fn require_vacant(&self, entry: &EntryPath) -> Result<Option<FileOwner>> {
        let owner = authorize_change(self.volume, &self.access, entry)?;
        if entry.check(self.volume, &Expected::Whatever)?.is_some() {
            return Err(busy(format!(
                "{} already exists; choose another name",
                entry.display_path
            )));
        }
        Ok(owner)
    }

    fn require_permission(
        &self,
        ino: Ino,
        record: &InodeRecord,
        permissions: u32,
        display_path: &str,
    ) -> Result<()> {
        let caller = principal(&self.access)?;
        let tree = &self.volume.namespace.tree;
        let is_allowed = caller.may(tree, ino, record, permissions)?;
        if is_allowed { Ok(()) } else { Err(denied(display_path)) }
    }

    fn create_directory(&self, entry: &EntryPath) -> Result<()> {
        let vfs = &self.volume.vfs;
        let _making = vfs.begin_making(entry.parent, &entry.name);
        let _lock = self.name_editor.lock();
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
        created.map(drop).map_err(|error| vfs_failure(error, &entry.display_path))
    }

    fn rename(&self, from: &EntryPath, to: &EntryPath) -> Result<()> {
        let _lock = self.name_editor.lock();
        let ExistingEntry { ino, record } = self.require_existing(from)?;
        self.require_vacant(to)?;
        if record.kind == FileKind::Directory && from.parent != to.parent {
            let depth = from.parents.len();
            let is_into_itself =
                to.parents.starts_with(&from.parents) && to.parents.get(depth) == Some(&from.name);
            if is_into_itself {
                return Err(usage(format!("{} cannot be moved into itself", from.display_path)));
            }
            // Moving a directory changes its `..` entry.
            self.require_permission(ino, &record, Principal::WRITE, &from.display_path)?;
        }

        self.name_editor.rename(self.volume, from, to)
    }

    fn delete(&self, entry: &EntryPath) -> Result<()> {
        let _lock = self.name_editor.lock();
        let record = self.require_existing(entry)?.record;
        self.name_editor.remove(self.volume, entry, record.kind)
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
        let mut next_entry = Some(top);
        loop {
            if self.volume.shutdown.is_triggered() {
                return Err(busy("the volume is being unmounted"));
            }

            if let Some(entry) = next_entry.take() {
                let ExistingEntry { ino, record } = self.require_existing(&entry)?;
                if record.kind == FileKind::Directory {
                    self.require_permission(ino, &record, Principal::READ, &entry.display_path)?;
                    open_directories.push(OpenDirectory { entry, ino, cookie: 0 });
                } else {
                    self.delete(&entry)?;
                    on_delete();
                }
            }

            let Some(directory) = open_directories.last_mut() else { return Ok(()) };
            // Take the next entry of the innermost directory, or remove that directory if none is
            // left.
            let page = self.volume.namespace.read_directory(directory.ino, directory.cookie, 1);
            let Some((name, child)) = page?.entries.pop() else {
                self.delete(&directory.entry)?;
                on_delete();
                open_directories.pop();
                continue;
            };
            directory.cookie = child.cookie;

            // A hidden entry belongs to an upload in progress. It is skipped, so its directory
            // cannot be removed while it exists.
            if !name.as_bytes().starts_with(HIDDEN.as_bytes()) {
                let parent_entry = &directory.entry;
                let display_path =
                    format!("{}/{}", parent_entry.display_path, printable_path(name.as_bytes()));
                let parents =
                    parent_entry.parents.iter().chain([&parent_entry.name]).cloned().collect();
                next_entry = Some(EntryPath { parents, parent: directory.ino, name, display_path });
            }
        }
    }
}
