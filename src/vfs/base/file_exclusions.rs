//! Finds the files whose own rule keeps them off a backend that their directory permits.
//!
//! Such a rule does not survive an editor's save, and so cannot be set. It can still come from an
//! earlier release, an import, a restore or a move. The inodes are scanned for them once, and the
//! policy walks report those that appear later.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino};
use cairnfs_metadata::{PolicyRows, Renamer, Tree};
use cairnfs_replication::{Policy, Replicator};
use parking_lot::Mutex;

use super::policies::Policies;
use super::policy_walker::MAX_RULED_FILES;
use crate::error::Result;
use crate::shared::Shared;

component! {
    /// Tracks the single files that a rule keeps off a backend.
    pub struct FileExclusions(shared: &Shared, policies: &Arc<Policies>) {
        /// The files that were found last. `None` until the inodes have been scanned.
        known: Mutex<Option<BTreeSet<Ino>>> = Mutex::default(),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        policy_rows: Arc<PolicyRows> = Arc::clone(&shared.namespace.policies),
        renamer: Arc<Renamer> = Arc::clone(&shared.namespace.renamer),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        policies: Arc<Policies> = Arc::clone(policies),
    }
}

impl FileExclusions {
    /// Returns up to [`MAX_RULED_FILES`] of the files.
    pub fn list(&self) -> Result<BTreeSet<Ino>> {
        let bars_any =
            |policy: &Arc<Policy>| policy.barred_beyond(&Policy::default()).next().is_some();
        if !self.replicator.policies().all().iter().any(bars_any) {
            return Ok(BTreeSet::new());
        }

        let mut known = self.known.lock();
        let mut candidates = self.policies.take_ruled_files();
        let earlier = match known.take() {
            Some(files) => files,
            None => self.scan()?,
        };
        let was_full = earlier.len() == MAX_RULED_FILES;
        candidates.extend(earlier);

        let mut files = BTreeSet::new();
        for ino in candidates {
            if files.len() < MAX_RULED_FILES && self.is_excluded_alone(ino)? {
                files.insert(ino);
            }
        }

        // A full list may have left files out, so the next call scans for them once there is room.
        let needs_scan = was_full && files.len() < MAX_RULED_FILES;
        *known = (!needs_scan).then(|| files.clone());
        Ok(files)
    }

    fn scan(&self) -> Result<BTreeSet<Ino>> {
        let mut files = BTreeSet::new();
        let mut outcome = Ok(());
        self.policy_rows.each_policy(&mut |ino, _| {
            match self.is_excluded_alone(ino) {
                Ok(true) => files.extend([ino]),
                Ok(false) => {}
                Err(error) => outcome = Err(error),
            }
            if outcome.is_ok() && files.len() < MAX_RULED_FILES {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        outcome.map(|()| files)
    }

    /// Nobody edits a file in a snapshot or a trash, so those do not count.
    fn is_excluded_alone(&self, ino: Ino) -> Result<bool> {
        let Some(inode) = self.tree.linked_inode(ino)? else { return Ok(false) };
        if ino.is_frozen()
            || inode.kind != FileKind::File
            || self.renamer.trash_note(ino, &inode)?.is_some()
        {
            return Ok(false);
        }

        let inherited = self.policies.policy_in_directory(Some(inode.parent), "")?;
        let policy = self.policies.policy_of_locked(&inode)?;
        Ok(policy.barred_beyond(&inherited).next().is_some())
    }
}
