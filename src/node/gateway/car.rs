//! Streams a DAG as a CAR in depth-first order, with or without duplicate blocks.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use axum::body::Bytes;
use axum::response::{IntoResponse, Response};
use tokio::sync::mpsc;

use super::dag::{Resolved, block, check_pending};
use super::request::Scope;
use super::unixfs::body_of;
use crate::backends::{BackendError, ErrorKind};
use crate::content::car::stream::CarStream;
use crate::content::ipld::{Child, children};
use crate::content::{Node, inline_block, parse_node};
use crate::node::source::Source;
use crate::types::{WideCid, cid};

/// Number of sections buffered for a slow client.
const BUFFERED_CHUNKS: usize = 4;
/// Maximum number of CIDs tracked for deduplication in one CAR.
const SEEN_MAX: usize = 1 << 20;

/// Streams a CAR with the blocks along `path` and the DAG at its end, which `root` names. So a
/// receiver can pin the root.
///
/// `wanted` holds the DAG scope, an optional byte range that limits a file to the blocks covering
/// it, and whether to repeat duplicate blocks.
pub(super) fn car(
    source: &Arc<dyn Source>,
    root: WideCid,
    path: Resolved,
    wanted: (Scope, Option<Range<u64>>, bool),
) -> Response {
    let (send, receive) = mpsc::channel::<Result<Bytes, BackendError>>(BUFFERED_CHUNKS);
    let source = Arc::clone(source);
    let (scope, bytes, dups) = wanted;
    tokio::spawn(async move {
        let _all = source.hold();
        if let Err(error) = write(&*source, root, path, scope, bytes, dups, &send).await {
            tracing::debug!(%error, %root, "cannot stream the CAR; aborting the response");
            // The client may have disconnected.
            drop(send.send(Err(error)).await);
        }
    });

    body_of(receive).into_response()
}

fn failed(error: impl std::fmt::Display) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("cannot write the CAR: {error}"))
}

async fn write(
    source: &dyn Source,
    root: WideCid,
    path: Resolved,
    scope: Scope,
    bytes: Option<Range<u64>>,
    dups: bool,
    send: &mpsc::Sender<Result<Bytes, BackendError>>,
) -> Result<(), BackendError> {
    let gone = || BackendError::new(ErrorKind::Unavailable, "the client disconnected");
    let mut out = Vec::new();
    let mut seen = HashSet::new();
    let mut stream = CarStream::start(&mut out, &[root]).map_err(failed)?;
    for (id, data) in &path.parents {
        if inline_block(id).is_none() && seen.insert(*id) {
            stream.write(&mut out, id, data).map_err(failed)?;
        }
    }
    send.send(Ok(out.into())).await.map_err(|_| gone())?;

    // Stack for a depth-first walk in link order. An entry carries its file offset if only part of
    // it is requested.
    let mut next = vec![(Child::from(root), bytes.as_ref().map(|_| 0u64))];
    let mut top = Some(path.data);

    // Nodes that were sent without all of their children.
    let mut partial = HashSet::new();
    while let Some((Child { cid: id, inline, .. }, at)) = next.pop() {
        if send.is_closed() {
            return Err(gone());
        }
        check_pending(next.len())?;
        let was_sent = inline.is_some() || (!dups && seen.contains(&id));

        // A node that recurs at another file offset may need different children.
        let leads_on = id.codec() != cid::RAW && (inline.is_some() || partial.remove(&id));
        if was_sent && !leads_on {
            continue;
        }

        let data = match top.take().or(inline) {
            Some(data) => data,
            None => block(source, &id).await?,
        };
        if !was_sent {
            let mut out = Vec::with_capacity(data.len() + 80);
            stream.write(&mut out, &id, &data).map_err(failed)?;
            send.send(Ok(out.into())).await.map_err(|_| gone())?;
            if !dups && seen.len() < SEEN_MAX {
                seen.insert(id);
            }
        }

        if scope == Scope::Block {
            continue;
        }

        let mut below = children(&id, &data).map_err(failed)?;
        match parse_node(&id, &data) {
            Ok(Node::File { data, .. }) if let (Some(bytes), Some(at)) = (&bytes, at) => {
                partial.insert(id);
                let mut at = at.saturating_add(data.len() as u64);
                let mut wanted = Vec::new();
                for child in below {
                    let end = at.saturating_add(child.size.unwrap_or(0));
                    if at < bytes.end && end > bytes.start {
                        let is_whole = bytes.start <= at && end <= bytes.end;
                        wanted.push((child, (!is_whole).then_some(at)));
                    }
                    at = end;
                }

                next.extend(wanted.into_iter().rev());
                continue;
            }
            Ok(Node::Shard { shards, .. }) if scope == Scope::Entity => {
                below.retain(|child| shards.iter().any(|shard| shard.cid == child.cid));
            }
            // An entity ends at the links of a directory, and of a block that is not `UnixFS`.
            Ok(Node::Directory { .. }) | Err(_) if scope == Scope::Entity => continue,
            _ => {}
        }
        next.extend(below.into_iter().rev().map(|child| (child, None)));
    }

    Ok(())
}
