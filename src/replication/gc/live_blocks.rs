//! Decides which blocks of a backend are live, and marks them.
//!
//! Besides the blocks of referenced pins, the live blocks include those of work in progress, of
//! retained earlier versions, and of the metadata that the backend's names refer to.
//!
//! A missed block would be deleted, so every approximation here keeps too much.
//! `src/docs/design/garbage-collection.md` lists what is live, and why.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use cairnfs_backends::ErrorKind;
use cairnfs_base::types::{Cid, cid};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_metadata::{ContentRecord, Need};

use super::collector::{Collected, Marked, Pass, ReleasedPin};
use super::condemned::{self, Condemned};
use super::mark::Mark;
use super::nodes::NodeReader;
use crate::checkpoint::event_files;
use crate::error::{ReplicationError, Result};
use crate::history::{Heads, manifest_names, manifest_prefix};
use crate::history_data::retention::Retention;
use crate::ownership::claim_prefix;
use crate::recovery::lost::LostContents;

/// Maximum number of released replicas handled per pass. The rest stay marked as live.
const MAX_RELEASED: usize = 4096;
/// The filter of spared blocks (see [`Marked::spared`]) is sized for the number of all blocks
/// divided by this. An undersized filter only spares more blocks than necessary.
const SPARED_DIVISOR: u64 = 8;

impl Pass<'_> {
    /// Runs the mark phase.
    pub(super) fn mark(&self) -> Result<Marked> {
        let namespace = &self.shared.namespace;
        let stats = namespace.stats();
        let blocks = stats.blocks_estimate();
        let mut mark = Mark::new(blocks);
        let mut spared = Mark::new(blocks / SPARED_DIVISOR);

        self.mark_names(&mut mark)?;

        // This backend may be the one that has a lost content, whose blocks must then stay.
        let losses = LostContents::new(self.shared);
        losses.look_on(self.id, &self.backend)?;
        losses.search_nodes(&|| self.shared.is_stopped())?;

        let in_progress = self.mark_work_in_progress(&mut mark)?;

        let mut released = Vec::new();
        self.try_each_content(|root, record| {
            let is_released = record.is_given_up_at(self.id) && !in_progress.contains(root);
            if record.refs == 0 {
                if self.has_replica_record(record) {
                    self.mark_readable_subtree(&mut spared, root)?;
                }
            } else if is_released && released.len() < MAX_RELEASED {
                released.push(ReleasedPin { root: *root, record: record.clone() });
            } else {
                self.mark_pin(&mut mark, root, Some(record))?;
            }
            self.check_running()
        })?;

        // A content can lose its last reference during the scan above, and become a retained
        // version in the same transaction. The retained versions are read after the scan, so that
        // at least one of the two steps finds it.
        self.mark_retained_versions(&mut mark)?;
        Ok(Marked { live: mark, spared, released })
    }

    /// Marks the contents that are being uploaded, and those on which uncommitted writes are based.
    /// Returns the roots that the replication queues are working on.
    fn mark_work_in_progress(&self, mark: &mut Mark) -> Result<HashSet<Cid>> {
        let namespace = &self.shared.namespace;
        let in_progress: HashSet<Cid> =
            self.shared.machine.queues().lock().all_in_hand().into_iter().collect();
        for root in &in_progress {
            self.mark_pin(mark, root, namespace.content(root)?.as_ref())?;
        }

        let unqueued = self.shared.unqueued_uploads.lock().clone();
        for root in &unqueued {
            self.mark_readable_subtree(mark, root)?;
        }

        for (_, staged) in namespace.staged()? {
            if let Some(base) = staged.base {
                self.mark_pin(mark, &base, namespace.content(&base)?.as_ref())?;
            }
        }
        Ok(in_progress)
    }

    /// Marks the earlier file versions that are retained on the backend, and those whose local copy
    /// depends on blocks there.
    fn mark_retained_versions(&self, mark: &mut Mark) -> Result<()> {
        let namespace = &self.shared.namespace;
        let retention = Retention::new(namespace, self.shared.registry.locations());
        namespace.needed.each(&mut |root, needs| {
            self.check_running()?;
            if retention.is_kept_on(self.id, root, needs)?
                || self.is_unsent_edit(&retention, root, needs)?
            {
                // A node that is missing from a recorded replica is damage. Another backend may
                // have it, and lack some of the blocks below it.
                match namespace.content(root)?.filter(|record| self.has_or_had_replica(record)) {
                    Some(record) => self.mark_remains(mark, root, &record)?,
                    None => self.mark_readable_subtree(mark, root)?,
                }
            }
            Ok::<(), ReplicationError>(())
        })
    }

    /// Calls `visit` for each content, until it fails.
    fn try_each_content(
        &self,
        mut visit: impl FnMut(&Cid, &ContentRecord) -> Result<()>,
    ) -> Result<()> {
        let mut outcome = Ok(());
        self.shared.namespace.each_content(&mut |root, record| {
            outcome = visit(root, record);
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        outcome
    }

    /// Returns whether a version is retained locally, but the local store has only its root and
    /// changed blocks. Its other blocks must then stay on the backends.
    fn is_unsent_edit(
        &self,
        retention: &Retention<'_>,
        root: &Cid,
        needs: &[Need<'_>],
    ) -> Result<bool> {
        let is_kept =
            |record: ContentRecord| !record.is_here() && retention.is_kept_locally(&record, needs);
        Ok(self.shared.namespace.content(root)?.is_some_and(is_kept)
            && self.shared.fetcher.here(root)?.is_some())
    }

    /// Marks every block of a content, and fails if no location has one of its nodes.
    pub(super) fn mark_content(&self, mark: &mut Mark, root: &Cid) -> Result<()> {
        mark.complete_dag(root, &mut |id| self.shared.fetcher.block(id).map(Some))
    }

    /// Marks a referenced content. Of one that is lost, it marks what remains.
    fn mark_pin(&self, mark: &mut Mark, root: &Cid, record: Option<&ContentRecord>) -> Result<()> {
        match record {
            Some(record) if record.is_lost() => self.mark_remains(mark, root, record),
            _ => self.mark_content(mark, root),
        }
    }

    /// Marks the blocks of a content that the nodes at any of its locations lead to.
    fn mark_remains(&self, mark: &mut Mark, root: &Cid, record: &ContentRecord) -> Result<()> {
        let losses = LostContents::new(self.shared);
        mark.partial_dag(root, &mut |id| losses.node(record, Some(self.id), id))
    }

    /// Returns whether a listed block must be kept, in which case its descendants are marked too.
    /// The mark is a Bloom filter; a false positive on a node is detected by an unmarked child.
    pub(super) fn is_needed(&self, mark: &mut Mark, id: &Cid) -> Result<bool> {
        let is_node = id.codec() == cid::DAG_PB;
        if self.tracker.is_touched(id) {
            if is_node && !mark.is_walked(id) {
                self.mark_subtree(mark, id)?;
            }
            return Ok(true);
        }

        if !mark.contains(id) {
            return Ok(false);
        }
        if !is_node || mark.is_walked(id) {
            return Ok(true);
        }
        Ok(self.node_reader().links(id)?.iter().all(|child| mark.contains(child)))
    }

    pub(super) fn node_reader(&self) -> NodeReader<'_> {
        NodeReader { shared: self.shared, source: self.source() }
    }

    /// Marks a block that stays on the backend, and all its descendants.
    pub(super) fn mark_subtree(&self, mark: &mut Mark, id: &Cid) -> Result<()> {
        let source = self.source();
        mark.complete_dag(id, &mut |id| match self.shared.fetcher.here(id)? {
            Some(data) => Ok(Some(data)),
            None => source.block(id).map(Some),
        })
    }

    /// Returns whether the pin records a good replica on the backend. A writer of the same data
    /// would rely on that record.
    fn has_replica_record(&self, record: &ContentRecord) -> bool {
        record.good_copies().any(|copy| copy.backend == *self.id)
    }

    /// Like [`Pass::has_replica_record`], but a replica that is damaged counts too.
    fn has_or_had_replica(&self, record: &ContentRecord) -> bool {
        !record.is_given_up_at(self.id) && record.copies.iter().any(|copy| copy.backend == *self.id)
    }

    /// Like [`Pass::mark_subtree`], but skips missing and corrupt nodes.
    fn mark_readable_subtree(&self, mark: &mut Mark, id: &Cid) -> Result<()> {
        let source = self.source();
        mark.partial_dag(id, &mut |id| match self.shared.fetcher.here(id)? {
            Some(data) => Ok(Some(data)),
            None => match source.block(id) {
                Err(ReplicationError::Backend(error))
                    if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Corrupt) =>
                {
                    Ok(None)
                }
                block => block.map(Some),
            },
        })
    }

    /// Marks the blocks of each unreferenced pin whose root is not due for deletion. A listing may
    /// omit the root, and the replica record is removed only together with the root.
    pub(super) fn mark_unlisted_pins(&self, mark: &mut Mark, due: &[Condemned]) -> Result<()> {
        let due: HashSet<[u8; 32]> = due.iter().map(|block| condemned::key(&block.cid)).collect();
        self.try_each_content(|root, record| {
            if record.refs == 0
                && self.has_replica_record(record)
                && !due.contains(&condemned::key(root))
            {
                self.mark_readable_subtree(mark, root)?;
            }
            Ok(())
        })
    }

    /// Marks the blocks reachable from the volume's names: ownership records (claims), checkpoints
    /// and event files.
    fn mark_names(&self, mark: &mut Mark) -> Result<()> {
        let source = self.source();
        let unresolved = |referrer: &str, error: &dyn std::fmt::Display| {
            self.refusal(format!("cannot resolve the blocks that {referrer} references: {error}"))
        };
        // The root of each metadata file, with the name that refers to it.
        let mut files: HashMap<Cid, String> = HashMap::new();
        let (claims, names) =
            source.names_of_both(&claim_prefix(&self.volume), &manifest_prefix(&self.volume))?;
        for (_, record) in &claims {
            mark.block(record);
        }

        for (sequence, id) in manifest_names(&self.volume, &names) {
            // A damaged name references no block.
            if id == cid::of_nothing() {
                continue;
            }
            let name = format!("{}{sequence:020}", manifest_prefix(&self.volume));
            mark.block(&id);
            let block = source.block(&id).map_err(|error| unresolved(&name, &error))?;
            let manifest = Manifest::decode(&block).map_err(|error| unresolved(&name, &error))?;
            for file in manifest.files() {
                let root = file.cid.parse().map_err(|error| unresolved(&name, &error))?;
                files.insert(root, name.clone());
            }
        }

        // The files of the newest checkpoint are not uploaded twice, so protect them even if the
        // listing omitted its name.
        if let Some((manifest, id)) = self.checkpointer.newest() {
            mark.block(&id);
            for file in manifest.files() {
                let root = file
                    .cid
                    .parse()
                    .map_err(|error| unresolved("the newest checkpoint", &error))?;
                self.mark_readable_subtree(mark, &root)?;
            }
        }

        let is_in_cluster = self.shared.registry.peers().is_some();
        if is_in_cluster || !self.checkpointer.diverged_heads().is_empty() {
            // Keep the checkpoints that are preserved as conflicts. They hold a former leader's
            // unacknowledged changes, which it may have uploaded since this session last examined
            // the backend.
            for (_, head) in Heads::read(&source, &self.volume)?.conflicts {
                mark.block(&head.cid);
                for root in &head.manifest.roots()? {
                    self.mark_readable_subtree(mark, root)?;
                }
            }
        }

        let events = source.call(self.backend.names(&event_files::prefix(&self.volume)))?;
        files.extend(events.into_iter().map(|(name, id)| (id, name)));
        for (root, name) in files {
            self.check_running()?;
            mark.complete_dag(&root, &mut |id| source.block(id).map(Some))
                .map_err(|error| unresolved(&name, &error))?;
        }
        Ok(())
    }

    /// Marks the released replicas that cannot be deleted yet.
    pub(super) fn mark_retained_releases(
        &self,
        mark: &mut Mark,
        released: &[ReleasedPin],
        report: &mut Collected,
    ) -> Result<()> {
        let roots: Vec<Cid> = released.iter().map(|pin| pin.root).collect();
        let deletable = self.deletable_replicas(&roots)?;
        for root in &roots {
            if deletable.contains(root) {
                report.released_copies += 1;
            } else {
                self.mark_pin(mark, root, self.shared.namespace.content(root)?.as_ref())?;
                report.waiting_copies += 1;
            }
        }

        Ok(())
    }
}
