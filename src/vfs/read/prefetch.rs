//! Starts the background fetches for the ranges that `readahead` chooses.

use std::ops::{ControlFlow, Range};
use std::slice::from_ref;

use super::readahead::Readahead;
use crate::content::{ContentError, LeafSpan, Link, Run, runs};
use crate::replication::{Wanted, Whereabouts};
use crate::types::Cid;
use crate::vfs::filesystem::Vfs;

/// The file content to prefetch from.
pub(crate) struct PrefetchSource<'r> {
    pub root: Cid,
    pub size: u64,
    /// The leaf list, if it is cached.
    pub leaves: Option<&'r [LeafSpan]>,
}

impl Vfs {
    /// Records an attempted read of `at`, and prefetches the range that is likely to be read next.
    pub(crate) fn read_ahead(
        &self,
        readahead: &Readahead,
        source: &PrefetchSource<'_>,
        at: &Range<u64>,
        missed: bool,
    ) {
        let leaf = u64::from(self.options.profile.chunk_size);
        let Some(batch) = readahead.next_batch(at, source.size, leaf, missed) else { return };
        let replica_locations =
            readahead.locations(source.root, || self.locations_of(&source.root));
        let (until, sent) = self.prefetch_batch(source, &batch, &replica_locations);
        readahead.record_prefetch(&batch, until, sent);
    }

    /// Returns the known replica locations of `root`.
    pub(crate) fn locations_of(&self, root: &Cid) -> Whereabouts {
        self.replicator.whereabouts(root).unwrap_or_else(|error| {
            tracing::debug!(%error, cid = %root, "cannot look up replica locations");
            Whereabouts::default()
        })
    }

    /// Prefetches the missing leaves that start in `batch`. Returns the offset reached, and whether
    /// any leaf was missing.
    fn prefetch_batch(
        &self,
        source: &PrefetchSource<'_>,
        batch: &Range<u64>,
        replica_locations: &Whereabouts,
    ) -> (u64, bool) {
        let mut sent = false;
        let mut send = |wanted: Wanted| {
            // Leave local disk errors for the read itself to report.
            if self.replicator.is_here(&wanted.cid).unwrap_or(true) {
                return true;
            }
            sent = true;
            self.replicator.ahead(&wanted, false)
        };
        let wanted =
            |cid: Cid| Wanted { whereabouts: replica_locations.clone(), ..Wanted::new(cid) };
        let mut until = batch.end;
        let mut span = |span: &LeafSpan| {
            let wanted = Wanted { bytes: span.len, ..wanted(span.cid) };
            if span.offset < batch.start || send(wanted) {
                return ControlFlow::Continue(());
            }
            until = span.offset;
            ControlFlow::Break(())
        };
        if let Some(leaves) = source.leaves {
            let first = leaves.partition_point(|span| span.offset < batch.start);
            for leaf in leaves[first..].iter().take_while(|span| span.offset < batch.end) {
                if span(leaf).is_break() {
                    break;
                }
            }
            return (until, sent);
        }
        let link = Link { cid: source.root, size: source.size, tsize: 0 };
        let mut node = None;
        let mut load = |id: &Cid| {
            if let Ok(Some(data)) = self.replicator.here(id) {
                return Ok(data);
            }
            node = Some(*id);
            Err(ContentError::Missing(*id))
        };
        let walked = runs(&link, from_ref(batch), Some(&self.zeros), &mut load, &mut |run| {
            Ok(match run {
                Run::Leaf(leaf) => span(&leaf),
                Run::Hole(_) => ControlFlow::Continue(()),
            })
        });
        if let (Err(_), Some(node)) = (walked, node) {
            // The node's children are unknown until the node itself is fetched.
            send(wanted(node));
            until = batch.start;
        }
        (until, sent)
    }
}
