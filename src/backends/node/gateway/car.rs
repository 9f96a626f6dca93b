//! Streams a DAG as a CAR in depth-first order, with or without duplicate blocks.
//!
//! A task walks the DAG and passes each section to the response through a bounded channel, so a
//! slow client slows down the walk. The status has been sent by then, and an error can only abort
//! the response.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use axum::body::Bytes;
use axum::response::{IntoResponse, Response};
use cairnfs_base::content::car::stream::CarStream;
use cairnfs_base::content::ipld::{Child, children};
use cairnfs_base::content::{Node, inline_block, parse_node};
use cairnfs_base::types::{Cid, WideCid, cid};
use tokio::sync::mpsc;

use super::dag::{Resolved, check_pending, load_block};
use super::request::Scope;
use super::unixfs::body_of;
use crate::node::source::Source;
use crate::{BackendError, ErrorKind};

/// Number of sections buffered for a slow client.
const BUFFERED_CHUNKS: usize = 4;
/// Enough for the length prefix and a usual CID, so that a section's buffer need not grow.
const SECTION_HEAD_BYTES: usize = 80;
/// Maximum number of CIDs tracked for deduplication in one CAR. Later blocks may be repeated.
const MAX_TRACKED_CIDS: usize = 1 << 20;

/// The blocks of a DAG that a CAR contains.
pub(super) struct Selection {
    pub scope: Scope,
    /// Limits a file to the blocks that cover this range.
    pub bytes: Option<Range<u64>>,
    /// Whether a block is repeated each time that the DAG links to it.
    pub dups: bool,
}

/// A link that the walk has yet to follow.
struct PendingLink {
    child: Child,
    /// The child's offset in its file, if only a part of the child is requested.
    offset: Option<u64>,
}

/// Returns a response that streams a CAR: the blocks along `path`, then those that `selection`
/// chooses from the DAG at its end. `root` is the CID of that DAG. It becomes the root of the CAR,
/// so that a receiver can pin it.
pub(super) fn respond(
    source: &Arc<dyn Source>,
    root: WideCid,
    path: Resolved,
    selection: Selection,
) -> Response {
    let (sender, receiver) = mpsc::channel::<Result<Bytes, BackendError>>(BUFFERED_CHUNKS);
    let source = Arc::clone(source);

    tokio::spawn(async move {
        // Keeps garbage collection from removing blocks during the walk.
        let _hold = source.hold();
        if let Err(error) = write_car(&*source, root, path, selection, &sender).await {
            tracing::debug!(%error, %root, "cannot stream the CAR; aborting the response");
            // The client may have disconnected.
            drop(sender.send(Err(error)).await);
        }
    });

    body_of(receiver).into_response()
}

fn car_error(error: impl std::fmt::Display) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("cannot write the CAR: {error}"))
}

/// Returns those of a file node's children that overlap `range`, given that the first begins at
/// `start`.
fn children_in_range(children: Vec<Child>, mut start: u64, range: &Range<u64>) -> Vec<PendingLink> {
    let mut overlapping = Vec::new();
    for child in children {
        let end = start.saturating_add(child.size.unwrap_or(0));
        if start < range.end && end > range.start {
            let is_whole = range.start <= start && end <= range.end;
            overlapping.push(PendingLink { child, offset: (!is_whole).then_some(start) });
        }
        start = end;
    }
    overlapping
}

/// Returns the links of a block that `selection` includes. `offset` is the block's offset in its
/// file if only a part of it is requested, and such a block is added to `partly_sent_nodes`.
fn selected_links(
    selection: &Selection,
    id: &Cid,
    data: &Bytes,
    offset: Option<u64>,
    partly_sent_nodes: &mut HashSet<Cid>,
) -> Result<Vec<PendingLink>, BackendError> {
    let scope = selection.scope;
    if scope == Scope::Block {
        return Ok(Vec::new());
    }

    let mut links = children(id, data).map_err(car_error)?;
    match parse_node(id, data) {
        Ok(Node::File { data, .. }) => {
            if let Some(bytes) = &selection.bytes
                && let Some(offset) = offset
            {
                partly_sent_nodes.insert(*id);
                let start = offset.saturating_add(data.len() as u64);
                return Ok(children_in_range(links, start, bytes));
            }
        }
        Ok(Node::Shard { shards, .. }) if scope == Scope::Entity => {
            links.retain(|child| shards.iter().any(|shard| shard.cid == child.cid));
        }
        // An entity ends at the links of a directory, and of a block that is not `UnixFS`.
        Ok(Node::Directory { .. }) | Err(_) if scope == Scope::Entity => links.clear(),
        // In every other case, all links are followed.
        _ => {}
    }
    Ok(links.into_iter().map(|child| PendingLink { child, offset: None }).collect())
}

/// Walks the DAG and passes the CAR to `sender` in chunks. Fails if the client disconnects.
async fn write_car(
    source: &dyn Source,
    root: WideCid,
    path: Resolved,
    selection: Selection,
    sender: &mpsc::Sender<Result<Bytes, BackendError>>,
) -> Result<(), BackendError> {
    let dups = selection.dups;
    let disconnected = || BackendError::new(ErrorKind::Unavailable, "the client disconnected");
    let mut out = Vec::new();
    let mut sent_cids = HashSet::new();

    // The header, and the blocks with which the client can verify the path.
    let mut stream = CarStream::start(&mut out, &[root]).map_err(car_error)?;
    for (id, data) in &path.parents {
        if inline_block(id).is_none() && sent_cids.insert(*id) {
            stream.write(&mut out, id, data).map_err(car_error)?;
        }
    }
    sender.send(Ok(out.into())).await.map_err(|_| disconnected())?;

    let offset = selection.bytes.is_some().then_some(0);
    let mut stack = vec![PendingLink { child: Child::from(root), offset }];
    // Resolving the path has already loaded the first block of the walk.
    let mut root_data = Some(path.data);

    // Nodes that were sent without all of their children.
    let mut partly_sent_nodes = HashSet::new();
    while let Some(PendingLink { child, offset }) = stack.pop() {
        let Child { cid: id, inline, .. } = child;
        if sender.is_closed() {
            return Err(disconnected());
        }
        check_pending(stack.len())?;

        // An inline block is part of its CID, so it needs no section of its own.
        let is_delivered = inline.is_some() || (!dups && sent_cids.contains(&id));

        // A node that recurs at another file offset may need different children.
        let needs_descent =
            id.codec() != cid::RAW && (inline.is_some() || partly_sent_nodes.remove(&id));
        if is_delivered && !needs_descent {
            continue;
        }

        let data = match root_data.take().or(inline) {
            Some(data) => data,
            None => load_block(source, &id).await?,
        };
        if !is_delivered {
            let mut out = Vec::with_capacity(data.len() + SECTION_HEAD_BYTES);
            stream.write(&mut out, &id, &data).map_err(car_error)?;
            sender.send(Ok(out.into())).await.map_err(|_| disconnected())?;
            if !dups && sent_cids.len() < MAX_TRACKED_CIDS {
                sent_cids.insert(id);
            }
        }

        let links = selected_links(&selection, &id, &data, offset, &mut partly_sent_nodes)?;
        stack.extend(links.into_iter().rev());
    }

    Ok(())
}
