//! Lists the contents that are still needed, although no file may refer to them.
//!
//! After a file has changed, a restore point, a recovery or the journal may still depend on its
//! earlier content; [`Need`] lists the reasons.
//!
//! Whatever deletes or moves data reads this list: both garbage collectors, the expiry of content
//! rows, draining, replacing and removing a backend, and the simulation of a loss.

use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Cid, Ino};

use super::deltas::DeltaRows;
use super::records::RestorePoint;
use super::sweep::Versions;
use crate::catalog::fallbacks::fallbacks_in;
use crate::database::Database;
use crate::engine::scan::Scan;
use crate::error::MetadataError;
use crate::keys;
use crate::records::{InodeRecord, decode};

/// A reason to keep a content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need<'n> {
    /// The content is in a restore point that users can see.
    Listed,
    /// The content is in a restore point that is protected from expiry. Such a point is also
    /// listed.
    Held,
    /// The content is in this backend's *whole point*: the last restore point of which the backend
    /// has all data.
    Whole(&'n BackendId),
    /// The content is in this backend's *goal*: the restore point that the backend is catching up
    /// to.
    Goal(&'n BackendId),
    /// A recovery falls back on the content if it cannot find `successor`, the file's present
    /// content.
    Fallback { successor: &'n Cid },
    /// The journal has patches that must be applied to the content.
    ChainBase,
}

/// Receives a content with its reasons. It may be called several times for one content.
pub type VisitNeed<'v, E> = &'v mut dyn FnMut(&Cid, &[Need<'_>]) -> Result<(), E>;

/// Returns the reasons to keep a version that the points `seen_by` contain, at the mounted time
/// `now_s`.
fn needs_of<'p>(seen_by: &[&'p RestorePoint], now_s: u64) -> Vec<Need<'p>> {
    let mut needs = Vec::new();
    if seen_by.iter().any(|point| !point.is_unlisted) {
        needs.push(Need::Listed);
    }

    if seen_by.iter().any(|point| point.is_held(now_s)) {
        needs.push(Need::Held);
    }

    for point in seen_by {
        needs.extend(point.whole_on.iter().map(|mark| Need::Whole(&mark.backend)));
        needs.extend(point.goal_of.iter().map(Need::Goal));
    }
    needs
}

component! {
    /// Lists what must be kept beside the referenced contents.
    pub struct NeededContents(
        db: &Arc<Database>,
        versions: &Arc<Versions>,
        deltas: &Arc<DeltaRows>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        versions: Arc<Versions> = Arc::clone(versions),
        deltas: Arc<DeltaRows> = Arc::clone(deltas),
    }
}

impl NeededContents {
    /// Visits the whole list. Call it after a scan of the referenced contents, so that a content
    /// that loses its last reference meanwhile is in one of the two.
    pub fn each<E: From<MetadataError>>(&self, visit: VisitNeed<'_, E>) -> Result<(), E> {
        let chains = self.db.journal().chains().clone();
        for base in chains.values().filter_map(|chain| chain.base) {
            visit(&base, &[Need::ChainBase])?;
        }
        self.each_fallback(visit)?;
        self.each_in_points(visit)
    }

    /// Visits only what the restore points need. It reads their versions, and not the tree.
    pub fn each_in_points<E: From<MetadataError>>(&self, visit: VisitNeed<'_, E>) -> Result<(), E> {
        let now_s = self.db.restore_points().clock.seconds();
        self.versions.each_seen_version(&mut |version| {
            let needs = needs_of(version.seen_by, now_s);
            if needs.is_empty() {
                return Ok(());
            }
            visit(&version.root, &needs)?;

            // A version that is stored as deltas also needs the content to which they apply. The
            // deltas themselves are referenced by their rows, so they need not be listed.
            match self.deltas.version_delta(&version.root)?.and_then(|delta| delta.base) {
                Some(base) => visit(&base, &needs),
                None => Ok(()),
            }
        })
    }

    /// Visits the fallbacks of every file that has content. It scans all inodes.
    fn each_fallback<E: From<MetadataError>>(&self, visit: VisitNeed<'_, E>) -> Result<(), E> {
        let rows = self.db.snapshot()?;
        rows.try_scan(&[keys::INODE], &[keys::INODE + 1], |key, value| {
            let inode: InodeRecord = decode(key, value)?;
            if let Some(successor) = inode.protected_content()
                && let Some(newest_fallback) = inode.former
            {
                let ino = Ino(keys::number_in(key).unwrap_or_default());
                let older_fallbacks = fallbacks_in(rows.as_ref(), ino)?;
                for root in std::iter::once(&newest_fallback).chain(&older_fallbacks) {
                    visit(root, &[Need::Fallback { successor: &successor }])?;
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }
}
