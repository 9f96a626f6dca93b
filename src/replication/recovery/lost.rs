//! The rule for a content that exists nowhere.
//!
//! A content is *lost* once every location has answered that it lacks one of its blocks, or has it
//! only damaged. Nothing is decided while a backend is unreachable, fails a request or has archived
//! objects.
//!
//! A lost content holds up nothing: garbage collection and eviction keep what remains of it, and no
//! backend's whole point waits for it. While a present file has it, it stays in the replication
//! queue and in the status. Otherwise it is *written off*, and leaves those too. Either way, the
//! snapshots that have it are *incomplete*.
//!
//! The content keeps its record and its references, and each backend that appears is asked for it.
//! Any good replica ends the loss.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_backends::{Backend, Presence, has_encountered_archived};
use cairnfs_base::content::{inline_block, is_self_contained, parse_node};
use cairnfs_base::types::{BackendId, Cid, Ino, cid, printable};
use cairnfs_metadata::{
    ContentRecord, CopyRecord, CopyState, EventKind, MetadataError, Note, PinOrder, VerifyMethod,
};

use super::pending::PendingRollback;
use crate::checkpoint::transfer::{Source, is_damage};
use crate::dag_walk::VisitedBlocks;
use crate::error::{ReplicationError, Result};
use crate::replicator::Replicator;
use crate::scrub::audit::audit_sample;
use crate::scrub::read_back::Found;
use crate::shared::Shared;

/// Number of contents per page of the metadata, and per presence query.
const PAGE: usize = 1000;
/// Maximum number of snapshots that an event names.
const MAX_NAMED_SNAPSHOTS: usize = 20;

/// How much of a content a search reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    /// The nodes, which list the other blocks. Garbage collection needs no more.
    Nodes,
    /// The leaves too, which have the data.
    Leaves,
}

/// The part of a lost content's record that decides whether it is to be written off.
struct LostContent {
    refs: u64,
    is_written_off: bool,
}

/// The names of the snapshots that have a file whose data is stored nowhere.
#[derive(Debug, Default)]
pub struct IncompleteSnapshots {
    /// Those that were created by hand.
    pub manual: Vec<String>,
    /// The scheduled snapshots and the held restore points.
    pub points: Vec<String>,
}

impl IncompleteSnapshots {
    pub fn names(self) -> Vec<String> {
        [self.manual, self.points].concat()
    }
}

impl Replicator {
    pub fn lost_contents(&self) -> LostContents<'_> {
        LostContents::new(&self.shared)
    }
}

/// Finds, lists and revives the lost contents of a volume.
pub struct LostContents<'l> {
    shared: &'l Shared,
}

impl<'l> LostContents<'l> {
    pub(crate) fn new(shared: &'l Shared) -> Self {
        Self { shared }
    }

    /// Marks the contents as lost of which a node is stored nowhere.
    pub fn search_nodes(&self, is_cancelled: &dyn Fn() -> bool) -> Result<()> {
        self.search(Depth::Nodes, &mut HashSet::new(), is_cancelled)
    }

    /// Marks the contents as lost of which any block is stored nowhere. That downloads those without
    /// a good replica, so `readable` collects the ones that need not be read again.
    pub fn search_blocks(
        &self,
        readable: &mut HashSet<Cid>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<()> {
        self.search(Depth::Leaves, readable, is_cancelled)
    }

    fn search(
        &self,
        depth: Depth,
        readable: &mut HashSet<Cid>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<()> {
        let Shared { namespace, registry, .. } = self.shared;
        let coverage = namespace.holdings.coverage();
        let backends = registry.reachable();
        if coverage.files(|holders| holders.copies.is_empty() && !holders.is_lost) == 0
            || backends.len() < registry.specs().len()
            || registry.is_following()
            || registry.is_fenced()
            || PendingRollback::exists(namespace)?
        {
            return Ok(());
        }

        let search = Search { shared: self.shared, backends: &backends, depth, is_cancelled };
        let mut has_marked = false;
        let mut after = None;
        loop {
            let page = namespace.contents_page(after.as_ref(), PAGE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);

            let lost = search.lost_among(page, readable)?;
            if backends.iter().any(|(_, backend)| has_encountered_archived(&**backend)) {
                break;
            }
            has_marked |= !lost.is_empty();
            self.mark_lost(&lost)?;
        }

        if has_marked {
            self.write_off_unused()?;
            self.report_incomplete_snapshots()?;
        }
        Ok(())
    }

    /// Marks contents as lost, unless their records have changed from those in `lost`.
    fn mark_lost(&self, lost: &HashMap<Cid, ContentRecord>) -> Result<(), MetadataError> {
        if lost.is_empty() {
            return Ok(());
        }

        // The mark may change no counter, which is how a saved coverage table is found outdated.
        let namespace = &self.shared.namespace;
        namespace.notes.remove(&[Note::Coverage])?;

        let now = self.shared.clock.now();
        let roots: Vec<Cid> = lost.keys().copied().collect();
        namespace.update_contents(&roots, &mut |root, record, _| {
            // A further reference may come from a write of the same data.
            let has_same_references = lost.get(root).is_some_and(|seen| seen.refs == record.refs);
            if has_same_references && record.good_copies().next().is_none() {
                record.mark_lost(now);
            }
        })
    }

    /// Returns the lost contents.
    fn list(&self) -> Result<HashMap<Cid, LostContent>, MetadataError> {
        let mut lost = HashMap::new();
        self.each_page::<MetadataError>(&mut |page| {
            for (root, record) in page {
                let is_written_off = record.is_written_off();
                lost.insert(root, LostContent { refs: record.refs, is_written_off });
            }
            Ok(())
        })?;
        Ok(lost)
    }

    /// Visits the lost contents, a page at a time.
    fn each_page<E: From<MetadataError>>(
        &self,
        visit: &mut dyn FnMut(Vec<(Cid, ContentRecord)>) -> Result<(), E>,
    ) -> Result<(), E> {
        let pins = &self.shared.namespace.pins;
        let mut after: Option<Vec<u8>> = None;
        loop {
            let page =
                pins.pins_page(&PinOrder::lost(), after.as_deref(), PAGE, PAGE, &mut |_, _| true)?;
            visit(page.pins.into_iter().map(|pin| (pin.root, pin.record)).collect())?;
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Writes off the lost contents that no present file has. It reads every inode if any is lost.
    pub fn write_off_unused(&self) -> Result<(), MetadataError> {
        let namespace = &self.shared.namespace;
        let lost = self.list()?;
        let mut unused: HashSet<Cid> = lost.keys().copied().collect();
        namespace.census.each_inode_with(&unused.clone(), &mut |ino, root| {
            if !ino.is_frozen() {
                unused.remove(root);
            }
            Ok(())
        })?;

        let changed =
            lost.iter().filter(|(root, seen)| seen.is_written_off != unused.contains(*root));
        let roots: Vec<Cid> = changed.map(|(root, _)| *root).collect();
        namespace.update_contents(&roots, &mut |root, record, _| {
            // A file may have got the content since the scan.
            if lost.get(root).is_some_and(|seen| seen.refs == record.refs) {
                record.set_written_off(unused.contains(root));
            }
        })
    }

    /// Asks a backend for the lost contents, and returns to replication those that it has.
    pub fn look_on(&self, id: &BackendId, backend: &Arc<dyn Backend>) -> Result<()> {
        let calls = &self.shared.calls;
        self.each_page(&mut |mut page| {
            // Only a verification can show that a corrupt replica is good again.
            let is_corrupt =
                |copy: &CopyRecord| copy.backend == *id && copy.state == CopyState::Corrupt;
            page.retain(|(_, record)| !record.copies.iter().any(is_corrupt));
            if page.is_empty() {
                return Ok(());
            }

            let roots: Vec<Cid> = page.into_iter().map(|(root, _)| root).collect();
            let presences = calls.wait(backend.presence(&roots))?;
            for (root, presence) in roots.iter().zip(presences) {
                if presence != Presence::Absent || inline_block(root).is_some() {
                    let sampled_leaves = 0;
                    let audit = audit_sample(
                        backend,
                        calls,
                        root,
                        sampled_leaves,
                        &mut fastrand::Rng::new(),
                    )?;
                    if matches!(audit.found, Found::Good | Found::Sound) {
                        self.revive(root, id)?;
                    }
                }
            }
            Ok(())
        })
    }

    /// Ends the loss of a content of which the backend `id` has every block.
    fn revive(&self, root: &Cid, id: &BackendId) -> Result<(), MetadataError> {
        let at = self.shared.clock.now();
        self.shared.namespace.update_contents(&[*root], &mut |_, record, _| {
            record.forget_loss();
            // A replica that has failed a verification counts only once it passes one.
            record.copies.retain(|copy| copy.backend != *id || copy.state != CopyState::Released);
            if record.copies.iter().all(|copy| copy.backend != *id) {
                let state = CopyState::Claimed;
                record.copies.push(CopyRecord {
                    backend: id.clone(),
                    state,
                    at,
                    method: VerifyMethod::None,
                });
            }
        })?;

        self.shared.machine.retry(&[*root])?;
        self.shared.submit(&[*root]);
        Ok(())
    }

    /// Returns a node of a content from the local store, or else from the backend `preferred` or any
    /// other that has or had a replica. Returns `None` if none of them has it intact, and fails if
    /// one with a good replica cannot be asked.
    pub fn node(
        &self,
        record: &ContentRecord,
        preferred: Option<&BackendId>,
        node: &Cid,
    ) -> Result<Option<Bytes>> {
        if let Some(data) = self.shared.fetcher.here(node)? {
            return Ok(Some(data));
        }

        let mut copies: Vec<&CopyRecord> = record.copies.iter().collect();
        copies.retain(|copy| !copy.backend.is_local() && copy.state != CopyState::Released);
        copies.sort_by_key(|copy| Some(&copy.backend) != preferred);

        let mut outcome = Ok(None);
        for copy in copies {
            let read = match self.shared.registry.get(&copy.backend) {
                Some(backend) => read_block(self.shared, &backend, node),
                None if matches!(copy.state, CopyState::Corrupt | CopyState::Lost) => Ok(None),
                None => {
                    let tried = format!("{}: it is unreachable", copy.backend);
                    Err(ReplicationError::NoGoodCopy { cid: *node, tried })
                }
            };
            match read {
                Ok(Some(data)) => return Ok(Some(data)),
                Ok(None) => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Returns the snapshots that have a lost content. It reads the earlier versions of files if a
    /// restore point is listed as a snapshot, and every inode if any content is lost.
    pub fn incomplete_snapshots(&self) -> Result<IncompleteSnapshots, MetadataError> {
        let namespace = &self.shared.namespace;
        let lost: HashSet<Cid> = self.list()?.into_keys().collect();
        let points = namespace.points.list();
        let pinned = || points.all.iter().filter(|point| point.is_pinned());

        // Until every backend has been asked, the records of replicas may be out of date.
        let are_records_final =
            !self.shared.registry.is_following() && !PendingRollback::exists(namespace)?;
        let mut numbers = if are_records_final && pinned().next().is_some() {
            namespace
                .census
                .points_with_missing_version(&|root| self.is_version_gone(root, &lost))?
        } else {
            BTreeSet::new()
        };

        // One inode of each affected snapshot. The inodes of a snapshot are visited in a row.
        let mut frozen_inodes: Vec<Ino> = Vec::new();
        namespace.census.each_inode_with(&lost, &mut |ino, _| {
            if !ino.is_frozen() {
                numbers.extend(namespace.census.points_with_present_file(ino)?);
            } else if frozen_inodes.last().is_none_or(|last| !last.is_same_snapshot(ino)) {
                frozen_inodes.push(ino);
            }
            Ok(())
        })?;

        let mut incomplete = IncompleteSnapshots::default();
        for (name, top, _) in namespace.snapshots()? {
            if frozen_inodes.iter().any(|ino| ino.is_same_snapshot(top)) {
                incomplete.manual.push(printable(&String::from_utf8_lossy(name.as_bytes())));
            }
        }
        for point in pinned().filter(|point| point.is_incomplete || numbers.contains(&point.number))
        {
            incomplete.points.push(point.name());
        }
        Ok(incomplete)
    }

    /// Returns whether an earlier version of a file can be neither read nor rebuilt from deltas.
    fn is_version_gone(&self, root: &Cid, lost: &HashSet<Cid>) -> Result<bool, MetadataError> {
        let namespace = &self.shared.namespace;
        let is_gone = |root: &Cid| -> Result<bool, MetadataError> {
            if lost.contains(root) {
                return Ok(true);
            }

            // A version that was replaced before its upload has no reference, and so no mark.
            let is_tracked =
                |record: ContentRecord| record.refs > 0 || record.good_copies().next().is_some();
            // If the index of the local store cannot be read, the version may be there.
            Ok(!namespace.content(root)?.is_some_and(is_tracked)
                && !self.shared.fetcher.is_here(root).unwrap_or(true))
        };

        if !is_gone(root)? {
            return Ok(false);
        }
        let Some(ingredients) = namespace.deltas.ingredients(root)? else { return Ok(true) };
        for ingredient in &ingredients {
            if is_gone(ingredient)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn report_incomplete_snapshots(&self) -> Result<(), MetadataError> {
        let mut names = self.incomplete_snapshots()?.names();
        if names.is_empty() {
            return Ok(());
        }
        if names.len() > MAX_NAMED_SNAPSHOTS {
            names.truncate(MAX_NAMED_SNAPSHOTS);
            names.push("and others".to_owned());
        }

        let detail =
            format!("incomplete, because no backend has some of their files: {}", names.join(", "));
        self.shared.options.events.warn(EventKind::CopyLost, "snapshots", &detail);
        Ok(())
    }
}

/// Reads a block from a backend. Returns `None` if it is missing or corrupt there.
fn read_block(shared: &Shared, backend: &Arc<dyn Backend>, block: &Cid) -> Result<Option<Bytes>> {
    let source = Source { backend, bridge: &shared.calls.bridge };
    match source.block(block) {
        Err(error) if is_damage(&error) => Ok(None),
        read => read.map(Some),
    }
}

/// One search of every location for the contents that have no good replica.
struct Search<'s> {
    shared: &'s Shared,
    /// All backends of the volume.
    backends: &'s [(BackendId, Arc<dyn Backend>)],
    depth: Depth,
    is_cancelled: &'s dyn Fn() -> bool,
}

impl Search<'_> {
    /// Returns the contents of `page` that turn out to be lost. Skips those in `readable`, and adds
    /// those to it that have no good replica, but all their blocks.
    fn lost_among(
        &self,
        page: Vec<(Cid, ContentRecord)>,
        readable: &mut HashSet<Cid>,
    ) -> Result<HashMap<Cid, ContentRecord>> {
        let mut suspects = Vec::new();
        for (root, record) in page {
            if !readable.contains(&root) && self.is_suspect(&root, &record)? {
                suspects.push((root, record));
            }
        }

        // Most lost contents were never uploaded, which a few queries show for all of them.
        let roots: Vec<Cid> = suspects.iter().map(|(root, _)| *root).collect();
        let absent = self.absent_everywhere(roots)?;

        let mut lost = HashMap::new();
        for (root, record) in suspects {
            if absent.contains(&root) || self.lacks_block(&root, &record)? {
                lost.insert(root, record);
            } else {
                readable.insert(root);
            }
        }
        Ok(lost)
    }

    fn is_suspect(&self, root: &Cid, record: &ContentRecord) -> Result<bool> {
        let has_replica = record.good_copies().next().is_some() || is_self_contained(root);
        if record.refs == 0 || has_replica || record.is_lost() {
            return Ok(false);
        }

        // A new content has no replica record in a cache, nor if it is an edit of a file that was
        // never downloaded. It is in doubt only once its upload has failed.
        let is_new = record.copies.is_empty() && self.shared.fetcher.is_here(root)?;
        Ok(!is_new || self.shared.namespace.queue_row(root)?.is_some_and(|row| row.attempts > 0))
    }

    /// Returns those of `blocks` that every location reports as absent.
    fn absent_everywhere(&self, blocks: Vec<Cid>) -> Result<HashSet<Cid>> {
        let mut absent = Vec::new();
        for block in blocks {
            if !self.shared.fetcher.is_here(&block)? {
                absent.push(block);
            }
        }

        for (_, backend) in self.backends {
            if absent.is_empty() {
                break;
            }
            let source = Source { backend, bridge: &self.shared.calls.bridge };
            let mut presences = source.call(backend.presence(&absent))?.into_iter();
            absent.retain(|_| presences.next() == Some(Presence::Absent));
        }
        Ok(absent.into_iter().collect())
    }

    /// Returns whether a content has a block that no location can supply. Several damaged replicas
    /// may together be complete.
    fn lacks_block(&self, root: &Cid, record: &ContentRecord) -> Result<bool> {
        let is_locally_damaged = record.copies.iter().any(|copy| copy.backend.is_local());
        let mut stack = vec![*root];
        let mut visited = VisitedBlocks::default();
        while let Some(block) = stack.pop() {
            if (self.is_cancelled)() {
                return Err(ReplicationError::ShuttingDown);
            }

            let is_leaf = block.codec() != cid::DAG_PB;
            let is_skipped = is_leaf
                && (self.depth == Depth::Nodes
                    || (!is_locally_damaged && self.shared.fetcher.is_here(&block)?));
            if is_skipped || !visited.insert(&block) {
                continue;
            }

            let Some(data) = self.read_anywhere(&block)? else { return Ok(true) };
            if !is_leaf {
                stack.extend(parse_node(&block, &data)?.children());
            }
        }
        Ok(false)
    }

    fn read_anywhere(&self, block: &Cid) -> Result<Option<Bytes>> {
        let mut found = self.shared.fetcher.here(block)?;
        for (_, backend) in self.backends {
            if found.is_none() {
                found = read_block(self.shared, backend, block)?;
            }
        }
        Ok(found)
    }
}
