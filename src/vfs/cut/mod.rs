//! The cut: the whole tree at one moment, including the uncommitted data of open files (see
//! `src/docs/design/history.md`). Everything that saves a state starts from one.
//!
//! The moment is a point in the order of metadata commits. No writer is stopped for it. Instead,
//! the first change of each file after that point first *freezes* it, which records the data that
//! it had (`capture`). The cut itself freezes the files that nobody changes. Frozen data is then
//! *sealed*, that is hashed and stored, without any lock (`seal`).
//!
//! A change that began before the moment is part of the cut, and one that began after it is not. So
//! whatever an included change depends on is included too, as after a power cut.

pub(super) mod bursts;
pub(super) mod capture;
pub(super) mod delta;
mod followed;
pub(super) mod restore_point;
pub(super) mod seal;
mod state;

use std::collections::HashSet;

use cairnfs_base::types::{Cid, Ino, Timestamp};
use cairnfs_metadata::{ContentCommit, InodeRecord, MetadataError, TreeView};
use cairnfs_store::Hold;

pub use self::bursts::BurstSign;

/// A directory tree, or one file, at one moment.
pub struct Cut<'v> {
    /// The metadata at that moment. Outside the part of the tree that the cut was taken of, files
    /// may lack their uncommitted data.
    pub view: TreeView<'v>,
    pub time: Timestamp,
    /// The files whose content in the view was not committed at that moment.
    pub(super) sealed: Vec<ContentCommit>,
    /// Keeps garbage collection from deleting the view's content.
    hold: Hold,
}

impl Cut<'_> {
    /// Releases the view, so that the metadata engine can drop the old records that it kept for it.
    /// The returned hold keeps the cut's blocks readable.
    pub fn into_hold(self) -> Hold {
        self.hold
    }

    /// Returns the directories above the sealed files, or `None` if one has several names.
    pub(super) fn uncommitted_directories(&self) -> Result<Option<HashSet<Ino>>, MetadataError> {
        let mut directories = HashSet::new();
        for commit in &self.sealed {
            let mut inode = self.view.inode(commit.ino)?;
            if inode.nlink > 1 {
                return Ok(None);
            }
            // Climb until a directory is in the set already, along with all of its ancestors.
            while directories.insert(inode.parent) {
                inode = self.view.inode(inode.parent)?;
            }
        }

        Ok(Some(directories))
    }
}

/// Returns the root CIDs of those commits that need replicas.
fn roots_of(commits: &[ContentCommit]) -> Vec<Cid> {
    commits.iter().filter(|commit| commit.enqueue).filter_map(|commit| commit.root).collect()
}

/// Returns the record of a file if it may have a name at or below `top`. A record names only one
/// parent, so a file with several names is always included.
fn record_below(
    view: &TreeView<'_>,
    ino: Ino,
    top: Ino,
) -> Result<Option<InodeRecord>, MetadataError> {
    let Some(record) = view.find_inode(ino)?.filter(|record| record.nlink > 0) else {
        return Ok(None);
    };
    let is_below = ino == top || record.nlink > 1 || view.is_at_or_below(record.parent, top)?;
    Ok(is_below.then_some(record))
}
