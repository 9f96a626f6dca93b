//! The dry run of removing a file over HTTP.
//!
//! It checks the permissions, the precondition and the state of the volume without changing
//! anything, and describes the entry that would be removed.

use cairnfs_base::types::FileKind;
use cairnfs_base::types::error::{Error, ErrorCode, Result, not_found};
use cairnfs_volume::protocol::auth::Access;
use cairnfs_volume::protocol::operations::http::{CheckRemoval, RemovalPreview};

use super::access::{authorize_change, authorize_traversal};
use super::names::ExistingEntry;
use super::upload::resolve_entry;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<CheckRemoval>()];

impl Operation for CheckRemoval {
    /// Fails for the same reasons as [`super::upload::remove`].
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<RemovalPreview> {
        let access = self.user.map_or(Access::All, Access::User);
        authorize_traversal(volume, &access, &self.path)?;
        let entry = resolve_entry(volume, &self.path)?;
        authorize_change(volume, &access, &entry)?;
        let display_path = &entry.display_path;
        let Some(ExistingEntry { ino, record }) = entry.check(volume, &self.expected)? else {
            return Err(not_found(format!("{display_path} does not exist")));
        };

        let busy =
            |cause: &str| Err(Error::new(ErrorCode::Busy, format!("{display_path}: {cause}")));
        if ino.is_frozen() {
            return busy("snapshots are read-only");
        }
        if volume.vfs.is_read_only() || volume.checkpointer.is_fenced() {
            return busy("the volume is mounted read-only");
        }

        let is_directory = record.kind == FileKind::Directory;
        if is_directory && !volume.namespace.read_directory(ino, 0, 1)?.entries.is_empty() {
            return busy("directory not empty; remove its entries first");
        }

        let size = if is_directory { 0 } else { record.size };
        Ok(RemovalPreview {
            dry_run: true,
            path: entry.display_path,
            directory: is_directory,
            size,
        })
    }
}
