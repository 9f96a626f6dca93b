//! Uploads DAGs to one backend, children before parents.
//!
//! Blocks of many files are gathered into a batch, and full batches are uploaded while the next is
//! read. A node joins a batch only after all earlier batches with its descendants are stored, and
//! `put_many` preserves the order within a batch. A backend therefore never holds a node without
//! its children, wherever the upload is interrupted.
//!
//! A *put* is the upload of one batch. Some backends can read large leaves on demand during a put.
//! Such *lazy* leaves are added to a batch by their CID and length only, so that they do not wait
//! in memory.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_backends::wrap::discard_damaged;
use cairnfs_backends::{Backend, BackendError, ErrorKind, Layout, Leaves, Presence, Source};
use cairnfs_base::content::{is_self_contained, parse_node, walk_post_order};
use cairnfs_base::runtime::Cancel;
use cairnfs_base::runtime::progress::inherit_in_task;
use cairnfs_base::types::{Block, Cid, cid};
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::task::{JoinError, JoinSet};

use super::complete_nodes::BackendNodes;
use super::evidence::Skipped;
use super::presence::PresenceQueries;
use crate::backend::calls::BackendCalls;
use crate::dag_walk::{children, outcome, stopped};
use crate::error::{ReplicationError, Result};
use crate::fetch::fetcher::Fetcher;
use crate::scrub::read_back::Found;

/// Size of one upload batch, in bytes. Each worker has at most `max_in_flight` batches uploading
/// and one being filled.
pub(crate) const BATCH_BYTES: usize = 4 << 20;

/// Maximum blocks per batch for a backend that stores each block separately, and for one that packs
/// them.
const SINGLE_BLOCKS_PER_BATCH: usize = 16;
const PACKED_BLOCKS_PER_BATCH: usize = 1024;

/// Limit on the blocks remembered as uploaded. A forgotten block may be uploaded again.
const MAX_REMEMBERED_BLOCKS: usize = 65_536;

/// Limits, in count and in bytes, on one put of lazy leaves, which are read as they are uploaded.
const MAX_LAZY_LEAVES_PER_PUT: usize = 128;
const MAX_LAZY_BYTES_PER_PUT: u64 = 128 << 20;
/// Maximum concurrent lazy puts. Each holds a few blocks in memory.
const MAX_LAZY_PUTS: usize = 2;

/// The upload pipeline to one backend, driven by a single worker thread.
pub(crate) struct Sender<'s> {
    backend: &'s Arc<dyn Backend>,
    calls: &'s BackendCalls,
    /// Reads the blocks to upload.
    fetcher: &'s Arc<Fetcher>,
    /// What is known about the backend's blocks: its complete subtrees, and this session's uploads.
    nodes: &'s BackendNodes<'s>,
    /// The batch that is being filled.
    batch: Vec<Block>,
    /// Lazy leaves and their lengths, uploaded before `batch`.
    lazy_leaves: Vec<(Cid, u64)>,
    /// Supplies the data of the lazy leaves during a put.
    source: Arc<LocalLeaves>,
    /// The blocks already added to `batch` or `lazy_leaves`.
    added: HashSet<Cid>,
    /// The total size of `batch`.
    batch_bytes: usize,
    /// The count and the size at which a batch is full.
    max_batch_blocks: usize,
    max_batch_bytes: usize,
    /// The sequence number of `batch`.
    batch_number: u64,
    /// The running puts.
    in_flight: JoinSet<FinishedPut>,
    /// The sequence numbers of the batches in flight.
    in_flight_batches: BTreeSet<u64>,
    max_in_flight: usize,
    /// Nodes waiting for their children, in upload order.
    waiting: VecDeque<WaitingNode>,
    /// The total size of the data in `waiting`.
    waiting_bytes: usize,
    /// Whether `batch` contains a node taken from `waiting`.
    batch_has_node: bool,
    /// Nodes that have left `waiting`, but whose subtree is not known to be stored yet, in upload
    /// order.
    unconfirmed_nodes: VecDeque<UnconfirmedNode>,
}

/// A node whose subtree is complete once `last_batch` and all earlier batches are stored.
struct UnconfirmedNode {
    cid: Cid,
    last_batch: u64,
}

/// The result of uploading the batch with this sequence number.
struct FinishedPut {
    number: u64,
    result: Result<(), BackendError>,
}

/// Reads lazy leaves on demand. Saves the first read error, so that it is not attributed to the
/// backend.
struct LocalLeaves {
    fetcher: Arc<Fetcher>,
    failure: Mutex<Option<ReplicationError>>,
}

impl Source for LocalLeaves {
    fn read(&self, id: &Cid) -> Result<Bytes, BackendError> {
        self.fetcher.block(id).map_err(|error| {
            let message = format!("a block cannot be read for upload: {error}");
            self.failure.lock().get_or_insert(error);
            BackendError::new(ErrorKind::Invalid, message)
        })
    }
}

/// A node that is uploaded once its descendants are stored.
struct WaitingNode {
    /// The last batch that may contain a descendant.
    last_batch: u64,
    cid: Cid,
    /// The node's bytes, or `None` if the backend already has the node.
    data: Option<Bytes>,
}

impl<'s> Sender<'s> {
    pub fn new(
        backend: &'s Arc<dyn Backend>,
        calls: &'s BackendCalls,
        fetcher: &'s Arc<Fetcher>,
        nodes: &'s BackendNodes<'s>,
        max_in_flight: usize,
        max_batch_bytes: usize,
    ) -> Self {
        // A backend with one object per block syncs each, so concurrency helps more than batch
        // size. A backend with packs or batches stores each put as a unit.
        let max_batch_blocks = match backend.capabilities().layout {
            Layout::Blocks => SINGLE_BLOCKS_PER_BATCH,
            Layout::Packs | Layout::Batches => PACKED_BLOCKS_PER_BATCH,
        };

        Self {
            backend,
            calls,
            fetcher,
            nodes,
            batch: Vec::new(),
            lazy_leaves: Vec::new(),
            source: Arc::new(LocalLeaves {
                fetcher: Arc::clone(fetcher),
                failure: Mutex::default(),
            }),
            added: HashSet::new(),
            batch_bytes: 0,
            max_batch_blocks,
            max_batch_bytes,
            batch_number: 1,
            in_flight: JoinSet::new(),
            in_flight_batches: BTreeSet::new(),
            max_in_flight: max_in_flight.max(1),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            batch_has_node: false,
            unconfirmed_nodes: VecDeque::new(),
        }
    }

    /// Adds a DAG to the upload. It is durable only once [`Sender::finish`] succeeds. After an
    /// error, no node is uploaded without its children.
    ///
    /// Returns the blocks that were skipped as present, and that no recent upload by this session
    /// vouches for.
    ///
    /// `ahead` signals the end of an upload of the same content that began before its commit.
    pub fn add_content(&mut self, root: &Cid, ahead: Option<Cancel>) -> Result<Skipped> {
        // A CID that embeds its whole content needs no upload.
        if is_self_contained(root) {
            return Ok(Skipped::default());
        }

        let leaf = (root.codec() == cid::RAW).then(|| self.fetcher.block(root)).transpose()?;
        if let Some(ended) = ahead {
            self.calls.wait(ended.cancelled().map(Ok))?;
            if let Some(data) = &leaf {
                let presence = self.calls.wait(self.backend.presence_for_upload(&[*root]))?;
                if presence == [Presence::Present(data.len() as u64)] {
                    return Ok(Skipped::default());
                }
            }
        }

        match leaf {
            Some(data) => self.add_leaf(Block { cid: *root, data }).map(|()| Skipped::default()),
            None => self.add_dag(root),
        }
    }

    /// Walks a DAG and uploads its missing blocks. Skips leaves that the backend has with the right
    /// length, and subtrees recently found complete. Descends into other present nodes.
    fn add_dag(&mut self, root: &Cid) -> Result<Skipped> {
        let queries = RefCell::new(PresenceQueries::new(self.backend.as_ref(), self.calls));
        let fetcher = self.fetcher;
        let nodes = self.nodes;
        // The nodes that the backend has, and below which the walk checks anyway.
        let present_nodes: RefCell<HashSet<Cid>> = RefCell::default();
        // The walk's callbacks cannot return a `ReplicationError`, so `fail` saves it and stops the
        // walk.
        let failure = RefCell::new(None);
        let fail = |error: ReplicationError| {
            *failure.borrow_mut() = Some(error);
            stopped()
        };

        let sender = RefCell::new(self);
        let mut skipped = Skipped::default();
        let walked = walk_post_order(
            root,
            // Decides whether the walk enters a block.
            &mut |id| {
                let is_present = queries.borrow_mut().is_present(id).map_err(fail)?;
                let must_descend = is_present && id.codec() != cid::RAW && !nodes.is_complete(id);
                if !is_present {
                    nodes.evidence.note_upload(nodes.id, id, nodes.age);
                } else if must_descend || id.codec() == cid::RAW {
                    nodes.evidence.note_skip(nodes.id, id, nodes.age, &mut skipped);
                } else {
                    // This session may have uploaded the node without all of its descendants.
                    nodes.evidence.note_skipped_subtree(nodes.id, id, &mut skipped);
                }

                if must_descend {
                    present_nodes.borrow_mut().insert(*id);
                }
                Ok(must_descend || !is_present)
            },
            // Loads a block. A lazy leaf is not read until its put.
            &mut |id| {
                if queries.borrow().lazy_leaves.contains_key(id) {
                    return Ok(Bytes::new());
                }

                let data = fetcher.block(id).map_err(fail)?;
                if id.codec() == cid::DAG_PB {
                    queries.borrow_mut().expect_next(children(&parse_node(id, &data)?));
                }
                Ok(data)
            },
            // Adds a block to the upload, after all of its children.
            &mut |id, data| {
                let mut sender = sender.borrow_mut();
                if let Some(len) = queries.borrow_mut().lazy_leaves.remove(id) {
                    return sender.add_lazy_leaf(*id, len).map_err(fail);
                }

                if present_nodes.borrow_mut().remove(id) {
                    return sender.enqueue_node(id, None).map_err(fail);
                }

                // Some DAG formats wrap each leaf in a node that has no children.
                if id.codec() == cid::RAW || parse_node(id, data)?.children().is_empty() {
                    sender.add_leaf(Block { cid: *id, data: data.clone() }).map_err(fail)
                } else {
                    sender.enqueue_node(id, Some(data.clone())).map_err(fail)
                }
            },
        );
        outcome(failure.into_inner(), walked).map(|()| skipped)
    }

    /// Queues a node behind its descendants. `data` is `None` if the backend already has the node.
    fn enqueue_node(&mut self, id: &Cid, data: Option<Bytes>) -> Result<()> {
        if data.is_some() && !self.added.insert(*id) {
            return Ok(());
        }

        self.waiting_bytes += data.as_ref().map_or(0, Bytes::len);
        self.waiting.push_back(WaitingNode { last_batch: self.batch_number, cid: *id, data });
        self.batch_ready_nodes()?;
        // Bound the memory of the waiting nodes, by storing the children that they wait for.
        while self.waiting_bytes > self.max_batch_bytes {
            self.start_put()?;
            self.wait_for_puts()?;
            self.batch_ready_nodes()?;
        }
        Ok(())
    }

    /// Moves waiting nodes into the batch once their children are stored or precede them in it.
    fn batch_ready_nodes(&mut self) -> Result<()> {
        let is_ready = |next: &WaitingNode, in_flight_batches: &BTreeSet<u64>| {
            in_flight_batches.first().is_none_or(|first| *first > next.last_batch)
        };
        while let Some(next) =
            self.waiting.pop_front_if(|next| is_ready(next, &self.in_flight_batches))
        {
            // The subtree is complete once the current batch is stored. But if the backend has the
            // node already and that batch is empty, only the earlier batches matter.
            let needs_current_batch = next.data.is_some() || !self.is_batch_empty();
            let last_batch =
                if needs_current_batch { self.batch_number } else { self.batch_number - 1 };
            self.unconfirmed_nodes.push_back(UnconfirmedNode { cid: next.cid, last_batch });
            if let Some(data) = next.data {
                debug_assert!(self.waiting_bytes >= data.len(), "a waiting node was not counted");
                self.waiting_bytes -= data.len();
                self.batch_has_node = true;
                self.add_to_batch(Block { cid: next.cid, data })?;
            }
        }

        self.record_complete_subtrees();
        Ok(())
    }

    /// Records complete subtrees as soon as they are durable, so that a retry resumes from there.
    fn record_complete_subtrees(&mut self) {
        let first_unstored_batch =
            self.in_flight_batches.first().copied().unwrap_or(self.batch_number);
        let complete =
            self.unconfirmed_nodes.partition_point(|node| node.last_batch < first_unstored_batch);
        let nodes: Vec<Cid> =
            self.unconfirmed_nodes.drain(..complete).map(|node| node.cid).collect();
        self.nodes.note(&nodes);
    }

    /// Records a leaf. Returns false if it is remembered as already added.
    fn remember_leaf(&mut self, id: &Cid) -> bool {
        if self.added.len() >= MAX_REMEMBERED_BLOCKS {
            self.added.clear();
        }
        self.added.insert(*id)
    }

    fn add_leaf(&mut self, block: Block) -> Result<()> {
        if self.remember_leaf(&block.cid) { self.add_to_batch(block) } else { Ok(()) }
    }

    fn add_lazy_leaf(&mut self, id: Cid, len: u64) -> Result<()> {
        if !self.remember_leaf(&id) {
            return Ok(());
        }

        self.lazy_leaves.push((id, len));
        let bytes: u64 = self.lazy_leaves.iter().map(|(_, len)| len).sum();
        if self.lazy_leaves.len() >= MAX_LAZY_LEAVES_PER_PUT || bytes >= MAX_LAZY_BYTES_PER_PUT {
            self.start_put()
        } else {
            Ok(())
        }
    }

    fn is_batch_empty(&self) -> bool {
        self.batch.is_empty() && self.lazy_leaves.is_empty()
    }

    /// Takes the current batch and returns a future that uploads it, lazy leaves first.
    fn take_batch_as_put(
        &mut self,
    ) -> impl Future<Output = Result<(), BackendError>> + Send + use<> {
        let batch = std::mem::take(&mut self.batch);
        let lazy_leaves = std::mem::take(&mut self.lazy_leaves);
        self.batch_bytes = 0;

        let source = Arc::clone(&self.source);
        let backend = Arc::clone(self.backend);
        let blocks = Leaves::new(lazy_leaves, source).with_trailer(batch);
        async move { blocks.put_with_trailer(backend.as_ref()).await }
    }

    /// Takes the error of a lazy leaf that could not be read, if any.
    pub fn take_read_error(&self) -> Option<ReplicationError> {
        self.source.failure.lock().take()
    }

    /// Adds a block to the batch, and starts its upload once it is full.
    fn add_to_batch(&mut self, block: Block) -> Result<()> {
        self.batch_bytes += block.data.len();
        self.batch.push(block);
        if self.batch_bytes >= self.max_batch_bytes || self.batch.len() >= self.max_batch_blocks {
            self.start_put()?;
        }
        Ok(())
    }

    /// Starts uploading the current batch. Blocks only while the limit on puts in flight is
    /// reached.
    fn start_put(&mut self) -> Result<()> {
        if self.is_batch_empty() {
            return Ok(());
        }

        let max_puts = if self.lazy_leaves.is_empty() { self.max_in_flight } else { MAX_LAZY_PUTS };
        let put = self.take_batch_as_put();
        let number = self.batch_number;
        self.batch_number += 1;
        if std::mem::take(&mut self.batch_has_node) {
            // Waiting nodes may link to a node in this batch.
            for node in &mut self.waiting {
                node.last_batch = node.last_batch.max(number);
            }
        }

        let in_flight = &mut self.in_flight;
        let in_flight_batches = &mut self.in_flight_batches;
        self.calls.wait(async move {
            while in_flight.len() >= max_puts {
                finish_put(in_flight.join_next().await, in_flight_batches)?;
            }
            while let Some(finished) = in_flight.try_join_next() {
                finish_put(Some(finished), in_flight_batches)?;
            }
            in_flight_batches.insert(number);
            in_flight
                .spawn(inherit_in_task(async move { FinishedPut { number, result: put.await } }));
            Ok(())
        })
    }

    /// Waits for all puts in flight.
    fn wait_for_puts(&mut self) -> Result<()> {
        let in_flight = &mut self.in_flight;
        let in_flight_batches = &mut self.in_flight_batches;
        self.calls.wait(async move {
            while !in_flight.is_empty() {
                finish_put(in_flight.join_next().await, in_flight_batches)?;
            }
            Ok(())
        })
    }

    /// Blocks until everything added is durable on the backend.
    pub fn finish(&mut self) -> Result<()> {
        loop {
            self.batch_ready_nodes()?;
            if self.in_flight.is_empty() && self.waiting.is_empty() {
                break;
            }
            self.start_put()?;
            self.wait_for_puts()?;
        }

        debug_assert_eq!(self.waiting_bytes, 0, "a node was left waiting for its children");
        // Nothing is in flight or waiting any more, so the last batch can be uploaded directly.
        self.batch_has_node = false;
        if !self.is_batch_empty() {
            let put = self.take_batch_as_put();
            self.calls.wait(put)?;
        }

        let nodes: Vec<Cid> = self.unconfirmed_nodes.drain(..).map(|node| node.cid).collect();
        self.nodes.note(&nodes);
        Ok(())
    }

    /// Replaces every corrupt or missing block of a replica. A plain upload would skip a corrupt
    /// block of the right length. A read that merely fails never causes a deletion.
    pub fn repair(&self, root: &Cid) -> Result<()> {
        let failure = RefCell::new(None);
        let fail = |error: ReplicationError| {
            *failure.borrow_mut() = Some(error);
            stopped()
        };
        let walked = walk_post_order(
            root,
            &mut |_| Ok(true),
            &mut |id| self.fetcher.block(id).map_err(fail),
            &mut |id, data| self.repair_block(id, data).map_err(fail),
        );
        outcome(failure.into_inner(), walked)
    }

    /// Uploads a block unless the backend has it intact. A corrupt copy is discarded first.
    fn repair_block(&self, id: &Cid, data: &Bytes) -> Result<()> {
        match self.check_block(id)? {
            Found::Good | Found::Sound => return Ok(()),
            Found::Wrong => {
                self.calls.wait(discard_damaged(self.backend.as_ref(), id))?;
            }
            Found::Missing => {}
        }

        let block = Block { cid: *id, data: data.clone() };
        self.calls.wait(self.backend.put(&block))
    }

    /// Downloads a block from the backend and checks its hash.
    fn check_block(&self, id: &Cid) -> Result<Found> {
        match self.calls.wait(self.backend.get(id, None)) {
            Ok(data) if cid::verify(id, &data) == cid::Verdict::Match => Ok(Found::Good),
            Ok(_) => Ok(Found::Wrong),
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::NotFound => {
                Ok(Found::Missing)
            }
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Corrupt => {
                Ok(Found::Wrong)
            }
            Err(error) => Err(error),
        }
    }
}

/// Removes a successful put's batch from `in_flight_batches`, or returns the put's error.
fn finish_put(
    put: Option<Result<FinishedPut, JoinError>>,
    in_flight_batches: &mut BTreeSet<u64>,
) -> Result<(), BackendError> {
    match put {
        None => Ok(()),
        Some(Ok(FinishedPut { number, result })) => {
            // A failed batch stays in the set, so it never counts as stored.
            result?;
            in_flight_batches.remove(&number);
            Ok(())
        }
        Some(Err(error)) => {
            Err(BackendError::new(ErrorKind::Other, format!("an upload was interrupted: {error}")))
        }
    }
}
