//! Gives restored files their names by a rename in the mount, so that programs which watch a
//! directory see them arrive, and never see them incomplete.
//!
//! Each entry is built under a hidden name in its final directory, and renamed when it is complete.
//! The hidden name is recorded beforehand, so that an incomplete entry is removed
//! when the volume is next opened after a crash.

use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Ino, Name};
use cairnfs_volume::Volume;

use super::hidden_names::HiddenName;
use super::names::{EntryPath, NameEditor};

/// The hidden name under which the new entries of one directory are built, one after the other.
pub(crate) struct StagingName {
    pub directory: Ino,
    /// `None` until the first entry is built.
    hidden: Option<HiddenName>,
}

impl StagingName {
    pub fn new(directory: Ino) -> Self {
        Self { directory, hidden: None }
    }

    /// Calls `work` with the hidden name, and removes what it leaves there if it fails.
    pub fn with_hidden_name<T>(
        &mut self,
        volume: &Volume,
        work: impl FnOnce(&Name) -> Result<T>,
    ) -> Result<T> {
        let hidden = match self.hidden.take() {
            Some(hidden) => hidden,
            None => HiddenName::reserve(volume, self.directory)?,
        };

        let result = work(&hidden.name);
        if result.is_err()
            && let Err(error) = volume.remove_import(self.directory, &hidden.name)
        {
            tracing::error!(%error, "cannot remove a partially restored file");
            // Keep the record, so that the next open of the volume retries the removal.
            hidden.spool.leave();
        } else {
            self.hidden = Some(hidden);
        }

        result
    }

    /// Creates `entry`, which must not exist. `build` builds it under the name that it is given.
    pub fn create<T>(
        &mut self,
        volume: &Volume,
        editor: &NameEditor,
        entry: &EntryPath,
        build: impl FnOnce(&Name) -> Result<T>,
    ) -> Result<T> {
        self.with_hidden_name(volume, |hidden| {
            let output = build(hidden)?;
            editor.publish(volume, hidden, entry)?;
            Ok(output)
        })
    }

    /// Removes the record that cleans up after a crash. It first makes the renames durable, so that
    /// no power failure can bring the hidden name back.
    pub fn close(self, volume: &Volume) -> Result<()> {
        match self.hidden {
            // The binding keeps the record alive until the metadata is durable.
            Some(_hidden) => volume.namespace.engine().persist().map_err(failed),
            None => Ok(()),
        }
    }
}
