//! Reads committed content, directly or as the base beneath staged changes, and prefetches it.
//!
//! Content is a DAG whose leaves hold the file's bytes. A read finds the leaves of its range by
//! walking the DAG, or by a binary search if the open file has cached its *leaf list*. Ranges
//! without a leaf are holes, and so are leaves of only zeros. A leaf that the local store lacks is
//! loaded through [`DemandFetch`].
//!
//! On a follower, a file's newest data may exist only as patches in the writer's journal. Those are
//! laid over the committed content.
//!
//! [`ContentReader`] has an entry point for each way in which a file's bytes are needed:
//!
//! - [`ContentReader::read_content`] reads committed content. Reads of staged and patched files
//!   build on it.
//! - [`ContentReader::read_patched`] reads a follower's file that has patches.
//! - [`ContentReader::read_ahead`] prefetches the leaves that are likely to be read next.
//! - [`ContentReader::lend`] provides a local file that the kernel can read directly.

use std::fs::File;
use std::ops::{ControlFlow, Range};
use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::content::{
    ContentError, LeafSpan, Link, Node as DagNode, Run, Zeros, parse_node, runs, seek,
};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, Ino, cid};
use cairnfs_metadata::InodeRecord;
use cairnfs_replication::{PatchedFile, ReplicaLocations, ReplicationError, Replicator, Wanted};
use cairnfs_store::{BaseReader, LocalStore, SealedLeaf, StoreError, UpcomingLeaves};
use rustix::io::Errno;

use super::demand_fetch::DemandFetch;
use super::readahead::Readahead;
use crate::base::following::FollowedTree;
use crate::base::inodes::Inodes;
use crate::base::locks::FileLocks;
use crate::error::{Result, VfsError};
use crate::node_state::NodeState;
use crate::options::VfsOptions;
use crate::shared::Shared;

/// The time for which a read waits for patches that are on no backend yet.
const PATCH_WAIT: Duration = Duration::from_mins(1);
/// Replaces `PATCH_WAIT` on a node that is cut off from its cluster, where only its own store can
/// have the patches.
const CUT_OFF_PATCH_WAIT: Duration = Duration::from_secs(5);
/// Open files with at most this many leaves cache their leaf list (80 bytes per leaf: 5 MiB for 64
/// GiB).
const MAX_LISTED_LEAVES: u64 = 65_536;
/// Maximum holes visited while building a leaf list. In a file that was imported with another
/// layout, each leaf of zeros is a separate hole.
const MAX_LISTED_HOLES: u64 = 4 * MAX_LISTED_LEAVES;

/// Reads the committed content beneath a staging.
pub(crate) struct BaseContent<'v> {
    reader: &'v ContentReader,
    root: Option<Cid>,
    size: u64,
}

impl BaseReader for BaseContent<'_> {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), StoreError> {
        let Some(root) = self.root else {
            buf.fill(0);
            return Ok(());
        };
        let link = root_link(root, self.size);
        self.reader.read_content(&link, None, offset, buf).map_err(to_store_error)
    }

    fn seek(&self, offset: u64, hole: bool) -> Result<Option<u64>, StoreError> {
        let Some(root) = self.root else {
            return Ok((hole && offset < self.size).then_some(offset));
        };
        let link = root_link(root, self.size);
        self.reader.seek_content(&link, offset, hole).map_err(to_store_error)
    }
}

/// Returns the link from which to read a content of `size` bytes. Reads do not use `tsize`, the
/// total size of the DAG's blocks, so it is left at zero.
fn root_link(cid: Cid, size: u64) -> Link {
    Link { cid, size, tsize: 0 }
}

fn to_store_error(error: VfsError) -> StoreError {
    match error {
        VfsError::Store(error) => error,
        other => StoreError::Io {
            path: "content".into(),
            source: std::io::Error::other(other.to_string()),
        },
    }
}

// Declares the struct and `ContentReader::new`, whose parameters are in the parentheses.
component! {
    /// Reads the bytes of files. It changes no file.
    pub struct ContentReader(
        shared: &Shared,
        locks: &Arc<FileLocks>,
        following: &Arc<FollowedTree>,
        inodes: &Arc<Inodes>,
        fetch: &Arc<DemandFetch>,
    ) {
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        zeros: Arc<Zeros> = Arc::clone(&shared.zeros),
        locks: Arc<FileLocks> = Arc::clone(locks),
        following: Arc<FollowedTree> = Arc::clone(following),
        inodes: Arc<Inodes> = Arc::clone(inodes),
        fetch: Arc<DemandFetch> = Arc::clone(fetch),
    }
}

impl ContentReader {
    /// Returns a reader of the committed content of `record`, which is `size` bytes long.
    pub(crate) fn base_of<'v>(&'v self, record: &InodeRecord, size: u64) -> BaseContent<'v> {
        self.content_of(record.content, size)
    }

    /// Returns a reader of the content `root`, which is `size` bytes long. `None` reads as zeros.
    pub(crate) fn content_of(&self, root: Option<Cid>, size: u64) -> BaseContent<'_> {
        BaseContent { reader: self, root, size }
    }

    /// Reads a range that must be within the committed content. Inside
    /// [`DemandFetch::with_fetched`], starts fetching all missing blocks of the range.
    pub(crate) fn read_content(
        &self,
        root: &Link,
        leaf_list: Option<&[LeafSpan]>,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<()> {
        let mut read = self.read_local(root, leaf_list, offset, buf);

        // A read through the list loads no DAG nodes. If it failed, leaves may have to be
        // downloaded, so repeat it as a walk where downloads need those nodes.
        if read.is_err() && leaf_list.is_some() && self.needs_nodes_for_downloads() {
            read = self.read_local(root, None, offset, buf);
        }

        // Inside `with_fetched`, `DemandFetch::load` records each missing block in thread-local
        // state and fails. Start those downloads now: the request is retried once they end.
        if read.is_err() && DemandFetch::has_missing_blocks() {
            self.fetch.fetch_missing(&self.locations_of(&root.cid));
        }
        read
    }

    /// Returns whether a download must walk the DAG even if the leaves are listed. That is the case
    /// if the local store is a cache, whose eviction can find a leaf only through the DAG nodes
    /// above it. Those may have been evicted since the leaves were listed, and the walk fetches
    /// them again.
    fn needs_nodes_for_downloads(&self) -> bool {
        self.store.budget().is_some()
    }

    /// Makes one attempt to read a range, through the `leaf_list` if there is one.
    fn read_local(
        &self,
        root: &Link,
        leaf_list: Option<&[LeafSpan]>,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<()> {
        if buf.is_empty() {
            return Ok(());
        }
        // A raw root is the only leaf of its file.
        if root.cid.codec() == cid::RAW {
            return self.read_leaf(&root.cid, offset, buf);
        }

        match leaf_list {
            Some(leaves) => self.read_by_list(leaves, offset, buf),
            None => self.read_by_walk(root, offset, buf),
        }
    }

    /// Reads a range of a file whose non-zero `leaves` are known.
    fn read_by_list(&self, leaves: &[LeafSpan], offset: u64, buf: &mut [u8]) -> Result<()> {
        let end = offset + buf.len() as u64;
        let first = leaves.partition_point(|span| span.offset + span.len <= offset);
        let last = leaves.partition_point(|span| span.offset < end);
        let overlapping = &leaves[first..last];

        // Ranges without a listed leaf are holes.
        let overlap = |span: &LeafSpan| (span.offset + span.len).min(end) - span.offset.max(offset);
        if overlapping.iter().map(overlap).sum::<u64>() < end - offset {
            buf.fill(0);
        }

        // Read backwards, because the preceding request may still be verifying the first leaf.
        // A missing block does not end the loop, so that all missing blocks are fetched together.
        let mut first_missing = Ok(());
        for span in overlapping.iter().rev() {
            match self.read_span(span, offset, buf) {
                Err(error) if DemandFetch::can_collect_more(&error) => {
                    first_missing = first_missing.and(Err(error));
                }
                read => read?,
            }
        }
        first_missing
    }

    /// Reads a range of a file by walking its DAG, which yields *runs*: leaves and holes. Like
    /// [`Self::read_by_list`], it continues past missing leaves, so that they are fetched together.
    fn read_by_walk(&self, root: &Link, offset: u64, buf: &mut [u8]) -> Result<()> {
        let end = offset + buf.len() as u64;
        let range = offset..end;

        // The walk cannot return a `VfsError`, so the visitor stores the errors of its reads.
        let mut fatal_error = None;
        let mut first_missing = None;
        let mut visit = |run: Run| match self.read_run(&run, offset, buf) {
            Ok(()) => Ok(ControlFlow::Continue(())),
            Err(error) if DemandFetch::can_collect_more(&error) => {
                first_missing.get_or_insert(error);
                Ok(ControlFlow::Continue(()))
            }
            Err(error) => {
                fatal_error = Some(error);
                Ok(ControlFlow::Break(()))
            }
        };

        let zeros = Some(&*self.zeros);
        let mut load = |id: &Cid| self.fetch.load(id);
        let walked = runs(root, from_ref(&range), zeros, &mut load, &mut visit);

        if let Some(error) = fatal_error {
            return Err(error);
        }
        walked?;
        match first_missing {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Reads the part of a leaf or hole that overlaps `buf`, which starts at file offset `offset`.
    fn read_run(&self, run: &Run, offset: u64, buf: &mut [u8]) -> Result<()> {
        match run {
            Run::Leaf(span) => self.read_span(span, offset, buf),
            Run::Hole(hole) => {
                let end = offset + buf.len() as u64;
                let from = hole.start.max(offset);
                let to = hole.end.min(end);
                buf[(from - offset) as usize..(to - offset) as usize].fill(0);
                Ok(())
            }
        }
    }

    /// Reads the part of a leaf that overlaps `buf`, which starts at file offset `offset`.
    fn read_span(&self, span: &LeafSpan, offset: u64, buf: &mut [u8]) -> Result<()> {
        let end = offset + buf.len() as u64;
        let from = span.offset.max(offset);
        let to = (span.offset + span.len).min(end);
        let target = &mut buf[(from - offset) as usize..(to - offset) as usize];
        self.read_leaf(&span.cid, from - span.offset, target)
    }

    /// Returns the offset of the next hole in committed content if `hole` is set, and otherwise
    /// that of the next data.
    pub(crate) fn seek_content(&self, root: &Link, offset: u64, hole: bool) -> Result<Option<u64>> {
        Ok(seek(root, offset, hole, &self.zeros, &mut |id| self.fetch.load(id))?)
    }

    /// Reads the data of one leaf, starting at `offset` within it.
    fn read_leaf(&self, id: &Cid, offset: u64, buf: &mut [u8]) -> Result<()> {
        // Read a raw leaf directly from the store, unless it has just been downloaded: the store
        // may still be busy with writing it.
        if id.codec() == cid::RAW && self.replicator.downloaded(id).is_none() {
            match self.store.read(id, offset, buf) {
                Ok(true) => return Ok(()),
                // The store does not have the block.
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "cannot read a local block; trying a replica"),
            }
        }

        let block = self.fetch.load(id)?;
        let (DagNode::Raw(data) | DagNode::File { data, .. }) = parse_node(id, &block)? else {
            return Err(Errno::IO.into());
        };

        let start = offset as usize;
        match data.get(start..start + buf.len()) {
            Some(part) => {
                buf.copy_from_slice(part);
                Ok(())
            }
            None => Err(Errno::IO.into()),
        }
    }

    /// Returns the list of a file's non-zero leaves, to be cached while the file is open. Returns
    /// `None` if the file is a single raw leaf or has too many leaves. It also does so while DAG
    /// nodes are missing locally, so that a partial read of a large file waits only for the nodes
    /// on its path.
    pub(crate) fn leaves_of(&self, record: &InodeRecord) -> Result<Option<Arc<Vec<LeafSpan>>>> {
        let Some(root) = record.content else { return Ok(None) };
        self.list_leaves(root, record.size, record.holes)
    }

    /// [`Self::leaves_of`] for a content of `size` bytes, of which `hole_bytes` are known to be
    /// holes.
    pub(crate) fn list_leaves(
        &self,
        root: Cid,
        size: u64,
        hole_bytes: u64,
    ) -> Result<Option<Arc<Vec<LeafSpan>>>> {
        let full_leaf_count =
            size.saturating_sub(hole_bytes) / u64::from(self.options.profile.chunk_size);
        if root.codec() == cid::RAW || full_leaf_count > MAX_LISTED_LEAVES {
            return Ok(None);
        }

        let link = root_link(root, size);
        let mut list = Vec::new();
        let zeros = Some(&*self.zeros);
        let whole_file = 0..size;

        // Load nodes from the local store only. A missing node fails the walk, and the flag tells
        // that case from a real error.
        let mut is_node_missing = false;
        let load_local = &mut |id: &Cid| {
            let local_read = self.replicator.here(id);
            let block =
                local_read.map_err(|error| ContentError::Io(std::io::Error::other(error)))?;
            is_node_missing |= block.is_none();
            block.ok_or(ContentError::Missing(*id))
        };

        // Check the limits during the walk too: an imported file may have far smaller leaves than
        // the profile's. `full_leaf_count` omits a partial last leaf, so allow one more here.
        let max_leaves = MAX_LISTED_LEAVES + 1;
        let mut hole_count = 0;
        let mut is_too_long = false;
        let mut visit = |run: Run| {
            match run {
                Run::Leaf(span) => list.push(span),
                Run::Hole(_) => hole_count += 1,
            }
            is_too_long = list.len() as u64 > max_leaves || hole_count > MAX_LISTED_HOLES;
            Ok(if is_too_long { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        };
        let walked = runs(&link, from_ref(&whole_file), zeros, load_local, &mut visit);

        match walked {
            Err(_) if is_node_missing => Ok(None),
            Ok(()) if is_too_long => Ok(None),
            Ok(()) => Ok(Some(Arc::new(list))),
            Err(error) => Err(error.into()),
        }
    }

    /// Passes `accept` a local file with the same bytes, unverified, for FUSE passthrough. Returns
    /// `None` if the file could be written to (see `src/docs/design/interfaces.md`), is small or
    /// sparse, or is not stored in a single local file.
    pub(crate) fn lend<T>(
        &self,
        ino: Ino,
        accept: impl FnOnce(&File) -> std::io::Result<T>,
    ) -> Result<Option<T>> {
        if !self.options.read_only && !ino.is_frozen() {
            return Ok(None);
        }

        let record = self.inodes.record(ino)?;
        let Some(spans) = self.leaves_of(&record)? else { return Ok(None) };
        let leaf = |span: &LeafSpan| {
            if span.cid.codec() != cid::RAW {
                return None;
            }
            let len = span.len.try_into().ok()?;
            Some(SealedLeaf { cid: span.cid, offset: span.offset, len })
        };
        let Some(leaves) = spans.iter().map(leaf).collect::<Option<Vec<_>>>() else {
            return Ok(None);
        };
        Ok(self.store.lend(&leaves, record.size, accept)?)
    }

    /// Reads the file's current data, including staged writes, up to the end of the file.
    pub(crate) fn read_current(
        &self,
        state: &NodeState,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<usize> {
        if let Some(staging) = state.staging() {
            let base = self.base_of(state.record(), staging.original_size());
            return Ok(staging.read_at(offset, buf, &base)?);
        }

        let len = state.record().size.saturating_sub(offset).min(buf.len() as u64) as usize;
        let buf = &mut buf[..len];
        match &state.record().content {
            Some(root) => {
                self.store.note_read(root);
                let link = root_link(*root, state.record().size);
                let leaf_list = state.leaves();
                self.read_content(&link, leaf_list, offset, buf)?;
            }
            None => buf.fill(0),
        }

        Ok(len)
    }

    /// Records an attempted read of `range`, and prefetches the range that is likely to be read
    /// next. `missed` says that the read needed a block that is not local.
    pub(crate) fn read_ahead(
        &self,
        readahead: &Readahead,
        source: &PrefetchSource<'_>,
        range: &Range<u64>,
        missed: bool,
    ) {
        let leaf_size = u64::from(self.options.profile.chunk_size);
        let Some(batch) = readahead.next_batch(range, source.size, leaf_size, missed) else {
            return;
        };
        let replica_locations =
            readahead.locations(source.root, || self.locations_of(&source.root));
        let mut prefetch = BatchPrefetch {
            replicator: &self.replicator,
            batch: &batch,
            replica_locations: &replica_locations,
            upcoming: readahead.upcoming(&self.store),
            requested_end: batch.end,
            has_fetched: false,
        };

        match source.leaves {
            Some(leaves) if !self.needs_nodes_for_downloads() => prefetch.request_by_list(leaves),
            _ => prefetch.request_by_walk(source, &self.zeros),
        }
        readahead.record_prefetch(&batch, prefetch.requested_end, prefetch.has_fetched);
        readahead.limit_to(self.store.readahead_share());
    }

    /// Returns the known replica locations of `root`.
    fn locations_of(&self, root: &Cid) -> ReplicaLocations {
        self.replicator.replica_locations(root).unwrap_or_else(|error| {
            tracing::debug!(%error, cid = %root, "cannot look up replica locations");
            ReplicaLocations::default()
        })
    }

    /// Reads a follower's file from its patches. Returns `None` if it has none.
    pub(crate) fn read_patched(
        &self,
        ino: Ino,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<Option<usize>> {
        let file = loop {
            let updated = self.locks.watch_commits();
            // If an update from the writer is being applied, wait until it is complete.
            drop(self.following.stable_view());
            let Some(file) = self.following.patched(ino) else { return Ok(None) };
            match file.missing_since {
                None => break file,
                Some(since) if self.are_patches_overdue(since.elapsed()) => {
                    return Err(Errno::IO.into());
                }
                Some(_) => self.locks.await_commit(updated)?,
            }
        };
        self.read_patched_file(&file, offset, buf).map(Some)
    }

    /// Returns whether a wait for patches that have been missing for this long should end.
    pub(crate) fn are_patches_overdue(&self, missing_for: Duration) -> bool {
        missing_for >= PATCH_WAIT
            || (missing_for >= CUT_OFF_PATCH_WAIT && self.replicator.is_cut_off())
    }

    /// Reads one state of a follower's file, whose patches must all have arrived.
    pub(crate) fn read_patched_file(
        &self,
        file: &PatchedFile,
        offset: u64,
        buf: &mut [u8],
    ) -> Result<usize> {
        let len = file.chain.size.saturating_sub(offset).min(buf.len() as u64) as usize;
        let buf = &mut buf[..len];

        // Committed content shows only in the prefix of the file that no patch has truncated.
        let untruncated_len = file.kept;
        let base_len = untruncated_len.saturating_sub(offset).min(len as u64);
        buf.fill(0);
        if let Some(cid) = file.base() {
            let base = root_link(cid, file.base_size);
            self.store.note_read(&cid);
            self.read_content(&base, None, offset, &mut buf[..base_len as usize])?;
        }

        file.overlay(offset, buf).map_err(ReplicationError::from)?;
        Ok(len)
    }
}

/// The file content to prefetch from.
pub(crate) struct PrefetchSource<'r> {
    pub root: Cid,
    pub size: u64,
    /// The leaf list, if it is cached.
    pub leaves: Option<&'r [LeafSpan]>,
}

/// The prefetch of the missing leaves that start in one range of a file.
struct BatchPrefetch<'p> {
    replicator: &'p Replicator,
    batch: &'p Range<u64>,
    replica_locations: &'p ReplicaLocations,
    /// The leaves that a cache should keep for this reader.
    upcoming: Option<&'p UpcomingLeaves>,
    /// The offset up to which the batch is local or in flight.
    requested_end: u64,
    /// Some block was missing locally.
    has_fetched: bool,
}

impl BatchPrefetch<'_> {
    /// Requests the leaves of the batch from a file's leaf list.
    fn request_by_list(&mut self, leaves: &[LeafSpan]) {
        let Range { start, end } = *self.batch;
        let first = leaves.partition_point(|span| span.offset < start);
        for leaf in leaves[first..].iter().take_while(|span| span.offset < end) {
            if self.request_leaf(leaf).is_break() {
                break;
            }
        }
    }

    /// Requests the leaves of the batch by walking the DAG, as far as its nodes are local.
    fn request_by_walk(&mut self, source: &PrefetchSource<'_>, zeros: &Zeros) {
        let Self { replicator, batch, .. } = *self;
        let link = root_link(source.root, source.size);
        let mut missing_node = None;
        let mut load = |id: &Cid| {
            if let Ok(Some(data)) = replicator.here(id) {
                return Ok(data);
            }
            missing_node = Some(*id);
            Err(ContentError::Missing(*id))
        };

        let walked = runs(&link, from_ref(batch), Some(zeros), &mut load, &mut |run| {
            Ok(match run {
                Run::Leaf(leaf) => self.request_leaf(&leaf),
                Run::Hole(_) => ControlFlow::Continue(()),
            })
        });
        if walked.is_err()
            && let Some(missing_node) = missing_node
        {
            // The node's children are unknown until the node itself is fetched.
            self.prefetch_block(&self.block_request(missing_node));
            self.requested_end = batch.start;
        }
    }

    /// Requests one leaf, unless it starts before the batch. Breaks if there is no space for it.
    fn request_leaf(&mut self, span: &LeafSpan) -> ControlFlow<()> {
        let request = Wanted { bytes: span.len, ..self.block_request(span.cid) };
        if span.offset >= self.batch.start && !self.prefetch_block(&request) {
            self.requested_end = span.offset;
            return ControlFlow::Break(());
        }

        if let Some(upcoming) = self.upcoming {
            upcoming.push(span.offset..span.offset + span.len, span.cid);
        }
        ControlFlow::Continue(())
    }

    /// Starts prefetching a block unless it is local. Returns false if memory or disk space is
    /// short.
    fn prefetch_block(&mut self, request: &Wanted) -> bool {
        // Leave local disk errors for the read itself to report.
        if self.replicator.is_here(&request.cid).unwrap_or(true) {
            return true;
        }
        self.has_fetched = true;
        let is_whole_file = false;
        self.replicator.ahead(request, is_whole_file)
    }

    /// Returns a download request for `cid` that carries the replica locations of its file.
    fn block_request(&self, cid: Cid) -> Wanted {
        Wanted { whereabouts: self.replica_locations.clone(), ..Wanted::new(cid) }
    }
}
