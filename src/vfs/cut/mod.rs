//! The cut: the whole tree at one moment, including the uncommitted data of open files
//! (decision 0046). Everything that saves a state starts from one.
//!
//! The moment is a point in the order of metadata commits. No writer is stopped for it. Instead, the
//! first change of each file after that point freezes what the file had (`capture`), and the cut
//! itself freezes the files that nobody changes. Frozen data is then hashed and stored without any
//! lock (`seal`).
//!
//! A change that began before the moment is part of the cut, and one that began after it is not. So
//! whatever an included change depends on is included too, as after a power cut.

pub(super) mod bursts;
mod capture;
mod delta;
mod restore_point;
mod seal;
pub(super) mod state;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(crate) use self::bursts::{BurstSign, MassChange};
use self::capture::{Capture, CapturedFile};
use crate::metadata::{ContentCommit, InodeRecord, MetadataError, TreeView};
use crate::store::Hold;
use crate::types::{Cid, Ino, Timestamp};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;
use crate::vfs::node::Node;

/// A directory tree, or one file, at one moment.
pub(crate) struct Cut<'v> {
    /// Outside the part that the cut was taken of, files may lack their uncommitted data.
    pub view: TreeView<'v>,
    pub time: Timestamp,
    /// The files whose content in the view was not committed at that moment.
    pub(super) sealed: Vec<ContentCommit>,
    /// Keeps garbage collection from deleting the view's content.
    hold: Hold,
}

impl Cut<'_> {
    /// Releases the view, for which the engine keeps old rows. The blocks stay readable.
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
            while directories.insert(inode.parent) {
                inode = self.view.inode(inode.parent)?;
            }
        }
        Ok(Some(directories))
    }
}

fn roots_of(commits: &[ContentCommit]) -> Vec<Cid> {
    commits.iter().filter(|commit| commit.enqueue).filter_map(|commit| commit.root).collect()
}

/// Returns the record of a file if it may have a name at or below `top`.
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

impl Vfs {
    /// Freezes the files that have not changed since the cut, and returns all that were dirty.
    fn end_capture(&self, capture: Capture) -> Vec<(Ino, CapturedFile)> {
        for node in self.nodes.all() {
            // The lock also waits for a change that began before the cut.
            self.cuts.captures.before_change(node.ino, &mut node.state.write());
            self.nodes.retire(&node);
        }
        capture.into_files()
    }

    /// Takes a cut of `top` and everything below it. It has every change that ended before the call.
    pub(crate) fn cut(&self, top: Ino) -> Result<Cut<'_>, VfsError> {
        self.commit_closed_files();
        self.cut_now(top)
    }

    /// Like [`Vfs::cut`], after the caller has called [`Vfs::commit_closed_files`].
    pub(super) fn cut_now(&self, top: Ino) -> Result<Cut<'_>, VfsError> {
        self.stranded.refuse_held(None)?;
        let hold = self.store.hold();
        let capture = Capture::new(&self.cuts.captures);
        let mut time = self.now();
        let view = self.namespace.view_at_cut(|| {
            capture.begin(self.namespace.numbers_from());
            time = self.now();
        })?;
        let mut sealed = Vec::new();
        for (ino, file) in self.end_capture(capture) {
            if let Some(record) = record_below(&view, ino, top)? {
                let file = self.seal(&view, ino, &record, file).map_err(|error| {
                    let text = format!("cannot read {}: {error}", self.event_subject(ino));
                    VfsError::Latched(error.errno(), text)
                })?;
                sealed.push(file.commit);
            }
        }
        if top.is_in_restore_points() {
            sealed.extend(self.rebuild_below(&view, top, &|| false)?);
        }
        Ok(Cut { view: view.with_contents(&sealed)?, time, sealed, hold })
    }

    /// Makes the content that a cut has sealed durable and known, so that files can refer to it.
    pub(super) fn keep_sealed(&self, cut: &Cut<'_>) -> Result<Vec<Cid>, VfsError> {
        self.sync_sealed(&cut.sealed)?;
        self.namespace.note_contents(&cut.sealed)?;
        Ok(roots_of(&cut.sealed))
    }

    /// Commits the dirty files that are not open, which copies less than freezing them does. One
    /// that fails stays dirty, and is frozen like an open one.
    pub(super) fn commit_closed_files(&self) {
        let is_closed = |node: &&Arc<Node>| {
            node.opens.load(Ordering::Acquire) == 0
                && node.pending.get().is_some()
                && node.row().nlink > 0
        };
        let nodes = self.nodes.all();
        let waits: Vec<_> =
            nodes.iter().filter(is_closed).map(|node| self.begin_commit(node)).collect();
        drop(nodes);
        for wait in waits {
            if let Err(error) = self.replicator.block_on(wait) {
                tracing::debug!(%error, "cannot commit a closed file before a cut");
            }
        }
    }
}
