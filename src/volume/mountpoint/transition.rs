//! Marks a volume whose files are moving from or to a plain folder.
//!
//! `cairn adopt` moves a folder's files into a volume, and `cairn leave` moves them back out.
//! Either can be interrupted, so a marker file in the volume directory keeps the volume from being
//! used as if it were complete.

use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cairnfs_base::runtime::{if_exists, replace_file};
use cairnfs_base::types::error::{Error, Result, failed, usage};
use cairnfs_base::types::{Suggestion, printable};

/// The database of the files that still have to move. It is deleted when the move ends.
pub const LEDGER_FILE: &str = "move.db";

/// The marker of a finished leave gets this name when its folder is adopted again.
const FORMER_LEAVE_MARKER: &str = "left-before";

/// A state in which a volume must not be mounted for writing. Each state has a marker file in the
/// volume directory, which holds the path of the folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transition {
    /// `cairn adopt` has not finished. A writable mount would show only a part of the folder.
    Adopting,
    /// `cairn leave` has begun or finished. The volume is read-only.
    Left,
}

impl Transition {
    fn marker_path(self, volume: &Path) -> PathBuf {
        volume.join(match self {
            Self::Adopting => "adopting",
            Self::Left => "left",
        })
    }

    /// Returns the folder, if the volume is in this state.
    pub fn folder(self, volume: &Path) -> Result<Option<PathBuf>> {
        match fs::read(self.marker_path(volume)) {
            Ok(path) => Ok(Some(OsString::from_vec(path).into())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.marker_error(volume, &error)),
        }
    }

    /// Puts the volume into this state, by writing the marker for `folder`.
    pub fn begin(self, volume: &Path, folder: &Path) -> Result<()> {
        replace_file(&self.marker_path(volume), folder.as_os_str().as_bytes(), 0o644)
            .map_err(|error| self.marker_error(volume, &error))
    }

    /// Takes the volume out of this state, by durably removing the marker.
    pub fn end(self, volume: &Path) -> Result<()> {
        fs::remove_file(self.marker_path(volume))
            .and_then(|()| fs::File::open(volume)?.sync_all())
            .map_err(|error| self.marker_error(volume, &error))
    }

    fn marker_error(self, volume: &Path, error: &std::io::Error) -> Error {
        failed(format!("{}: {error}", self.marker_path(volume).display()))
    }

    /// Describes the state, in a clause.
    pub fn problem(self, folder: &Path) -> String {
        let shown = printable(&folder.to_string_lossy());
        match self {
            Self::Adopting => format!("the adoption of {shown} has not finished"),
            Self::Left => {
                format!("this volume is read-only, because it has left the folder {shown}")
            }
        }
    }

    /// Returns the hint that tells the user how to get the volume out of this state.
    pub fn remedy(self, volume: &Path, folder: &Path) -> String {
        let adopt = Suggestion::cairn("adopt").path(folder).on(volume);
        let leave = Suggestion::cairn("leave").path(folder).on(volume);
        let is_unfinished = self == Self::Adopting || volume.join(LEDGER_FILE).exists();
        match self {
            _ if is_unfinished && !folder.exists() => format!(
                "that folder is missing; attach its disk or undo its rename, then run {}",
                if self == Self::Adopting { adopt } else { leave }
            ),
            Self::Adopting => format!("continue it with {adopt}, or undo it with {leave}"),
            Self::Left if is_unfinished => format!(
                "the move has not finished, so that folder is incomplete; continue it with {leave}"
            ),
            Self::Left => format!(
                "to read the volume, mount it with --read-only; to protect that folder again, run \
                 {adopt}"
            ),
        }
    }

    /// Returns whether `cairn leave` has finished.
    pub fn has_left(volume: &Path) -> bool {
        Self::Left.marker_path(volume).exists() && !volume.join(LEDGER_FILE).exists()
    }

    /// Turns a finished leave of `folder` into an unfinished adoption. The volume cannot be mounted
    /// for writing at any moment in between.
    pub fn begin_return(volume: &Path, folder: &Path) -> Result<()> {
        debug_assert!(Self::has_left(volume), "the ledger would be taken for an adoption's");
        Self::Adopting.begin(volume, folder)?;
        fs::rename(Self::Left.marker_path(volume), volume.join(FORMER_LEAVE_MARKER))
            .and_then(|()| fs::File::open(volume)?.sync_all())
            .map_err(|error| Self::Left.marker_error(volume, &error))
    }

    /// Returns when the last finished `cairn leave` began, even if the folder is being adopted
    /// again. Returns `None` if there was none, or after [`Self::forget_leave`].
    pub fn time_of_leave(volume: &Path) -> Option<SystemTime> {
        let marker = if Self::has_left(volume) {
            Self::Left.marker_path(volume)
        } else {
            volume.join(FORMER_LEAVE_MARKER)
        };
        marker.metadata().and_then(|metadata| metadata.modified()).ok()
    }

    /// Removes the marker of the earlier leave, which [`Self::begin_return`] has kept.
    pub fn forget_leave(volume: &Path) -> Result<()> {
        let removed = if_exists(fs::remove_file(volume.join(FORMER_LEAVE_MARKER)));
        removed.map(drop).map_err(|error| Self::Left.marker_error(volume, &error))
    }

    /// Fails if the volume is in either state.
    pub fn refuse_any(volume: &Path) -> Result<()> {
        Self::Adopting.refuse(volume)?;
        Self::Left.refuse(volume)
    }

    /// Fails if the volume is in this state.
    pub fn refuse(self, volume: &Path) -> Result<()> {
        let Some(folder) = self.folder(volume)? else { return Ok(()) };
        Err(usage(self.problem(&folder)).with_hint(self.remedy(volume, &folder)))
    }
}
