//! Repairs the uncommitted data of a file that the local disk has damaged.
//!
//! Such data is in the file's staging, which has a checksum for each page. A damaged page can be
//! neither read nor committed. Its right bytes may be in the journal on the backends, or in the
//! file's committed content. The page's checksum decides whether they are. After a crash, there is
//! only a checksum for each chunk of pages.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Chains, EventKind, Tree};
use cairnfs_replication::{Replicator, SavedPatches};
use cairnfs_store::{LocalStore, Staging};
use parking_lot::Mutex;

use crate::base::Base;
use crate::base::budget::DirtyBudget;
use crate::base::inodes::Inodes;
use crate::error::Result;
use crate::node::{Failures, Node, NodeTable};
use crate::read::content::ContentReader;
use crate::shared::Shared;
use crate::write::commit::Committer;
use crate::write::crash_recovery::CrashRecovery;

component! {
    /// Lists and repairs the files whose uncommitted data is damaged.
    pub struct StagingRepair(
        shared: &Shared,
        base: &Base,
        committer: &Arc<Committer>,
        recovery: &Arc<CrashRecovery>,
    ) {
        /// The last result of [`Self::damaged_files`], which answers for the files that are locked.
        last_listed: Mutex<BTreeSet<Ino>> = Mutex::default(),
        chains: Arc<Chains> = Arc::clone(&shared.namespace.chains),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        budget: Arc<DirtyBudget> = Arc::clone(&base.budget),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        committer: Arc<Committer> = Arc::clone(committer),
        recovery: Arc<CrashRecovery> = Arc::clone(recovery),
    }
}

impl StagingRepair {
    /// Returns the named files in whose uncommitted data damage has been found. It does no I/O, and
    /// waits for no file's lock.
    pub fn damaged_files(&self) -> BTreeSet<Ino> {
        let nodes = self.nodes.all();
        let mut last_listed = self.last_listed.lock();
        let is_damaged = |node: &&Arc<Node>| match node.state.try_read() {
            Some(state) => {
                state.record().nlink > 0 && state.staging().and_then(Staging::damage).is_some()
            }
            None => last_listed.contains(&node.ino),
        };
        let damaged: BTreeSet<Ino> = nodes.iter().filter(is_damaged).map(|node| node.ino).collect();
        last_listed.clone_from(&damaged);
        damaged
    }

    /// Repairs what `patches` and the committed content can repair of a file, and returns whether
    /// it is intact then. `is_final` means that no further patches will turn up, so that remaining
    /// damage is reported.
    pub fn repair(&self, ino: Ino, patches: &SavedPatches, is_final: bool) -> Result<bool> {
        let Some(node) = self.nodes.get(ino) else { return Ok(true) };
        let find_damage =
            || node.state.read().staging().map(Staging::find_damage).unwrap_or_default();
        let lost_chunks =
            || node.state.read().staging().map(Staging::lost_chunks).unwrap_or_default();
        let pages = find_damage();
        let chunks = lost_chunks();
        let is_repairable = !pages.is_empty() || !chunks.is_empty();
        let is_changed = is_repairable && self.rewrite(&node, &pages, &chunks, patches)?;

        // A read that has failed meanwhile has marked all of its pages, so the bytes decide.
        let is_repaired = is_changed && find_damage().is_empty() && lost_chunks().is_empty();
        let damage = node.state.read().staging().and_then(Staging::damage);
        match damage {
            _ if is_repaired => {
                let detail = "this disk damaged its uncommitted data, which has been repaired";
                self.emit_event(EventKind::CopyRepaired, ino, detail);
                // The next program to open the file must not inherit the failures of its commits.
                if node.opens.load(Ordering::Acquire) == 0 {
                    *node.failures.lock() = Failures::default();
                }
                self.committer.commit_later(&node);
            }
            // Without `pages`, the damage is from before a crash, and the mount has reported it.
            Some(Range { start, end }) if is_final && !pages.is_empty() => {
                let detail = format!(
                    "this disk damaged uncommitted data between bytes {start} and {end}, and no \
                     backend has it; overwrite it, or restore or remove the file"
                );
                self.emit_event(EventKind::CopyCorrupt, ino, &detail);
            }
            _ => {}
        }
        Ok(damage.is_none())
    }

    /// Offers each of `pages` and `chunks` its bytes in the last replicated version. Returns
    /// whether any fitted.
    fn rewrite(
        &self,
        node: &Node,
        pages: &[u64],
        chunks: &[u64],
        patches: &SavedPatches,
    ) -> Result<bool> {
        let inode = self.tree.inode(node.ino)?;
        let replicated = match self.chains.get(node.ino).filter(|chain| !chain.is_sealed(&inode)) {
            Some(chain) => self.recovery.replay_chain(node.ino, &chain, patches)?,
            None => self.store.stage(node.ino, inode.size, self.budget.staging_options()),
        };

        let base = self.reader.base_of(&inode, inode.size);
        // The file is not locked during the reads, which may have to download a block.
        let offer_all = || -> Result<bool> {
            let mut is_changed = false;
            for &page in pages {
                let bytes = replicated.read_page(page, &base)?;
                if let Some(staging) = node.state.write().staging_mut() {
                    is_changed |= staging.repair_page(page, &bytes)?;
                }
            }
            for &chunk in chunks {
                let bytes = replicated.read_chunk(chunk, &base)?;
                if let Some(staging) = node.state.write().staging_mut() {
                    is_changed |= staging.repair_chunk(chunk, bytes)?;
                }
            }
            Ok(is_changed)
        };

        let repaired = offer_all();
        replicated.discard()?;
        repaired
    }

    fn emit_event(&self, kind: EventKind, ino: Ino, detail: &str) {
        self.replicator.events().emit(kind, &self.inodes.event_subject(ino), detail);
    }
}
