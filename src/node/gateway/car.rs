//! Streams a DAG as a CAR in depth-first order, with or without duplicate blocks.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::response::{IntoResponse, Response};
use tokio::sync::mpsc;

use super::dag::{block, check_pending, node};
use super::request::Scope;
use crate::backends::{BackendError, ErrorKind};
use crate::content::car::{encode_header, put_section};
use crate::content::{Node, inline_block};
use crate::node::error::HttpError;
use crate::node::source::Source;
use crate::types::{Cid, cid};

/// Number of sections buffered for a slow client.
const BUFFERED_CHUNKS: usize = 4;
/// Maximum number of CIDs tracked for deduplication in one CAR.
const SEEN_MAX: usize = 1 << 20;

/// Streams a CAR rooted at `root` with the blocks of `chain` and the DAG under its last block.
///
/// `wanted` holds the DAG scope, an optional byte range that limits a file to the blocks covering
/// it, and whether to repeat duplicate blocks.
pub(super) fn car(
    source: &Arc<dyn Source>,
    root: Cid,
    chain: Vec<(Cid, Bytes)>,
    wanted: (Scope, Option<Range<u64>>, bool),
) -> Result<Response, HttpError> {
    let failed = |error: &dyn std::fmt::Display| {
        HttpError::from(BackendError::new(
            ErrorKind::Other,
            format!("cannot write the CAR: {error}"),
        ))
    };
    let header = encode_header(&[root]).map_err(|error| failed(&error))?;
    let (send, receive) = mpsc::channel::<Result<Bytes, BackendError>>(BUFFERED_CHUNKS);
    let source = Arc::clone(source);
    tokio::spawn(async move {
        let _all = source.hold();
        if let Err(error) = write(&*source, header, chain, wanted, &send).await {
            tracing::debug!(%error, %root, "cannot stream the CAR; aborting the response");
            // The client may have disconnected.
            drop(send.send(Err(error)).await);
        }
    });
    let pieces = futures_util::stream::unfold(receive, |mut receive| async move {
        let piece = receive.recv().await?;
        Some((piece, receive))
    });
    Ok(Body::from_stream(pieces).into_response())
}

async fn write(
    source: &dyn Source,
    header: Vec<u8>,
    mut chain: Vec<(Cid, Bytes)>,
    (scope, bytes, dups): (Scope, Option<Range<u64>>, bool),
    send: &mpsc::Sender<Result<Bytes, BackendError>>,
) -> Result<(), BackendError> {
    let gone = || BackendError::new(ErrorKind::Unavailable, "the client disconnected");
    let section = |id: &Cid, data: &Bytes| {
        let mut out = Vec::with_capacity(data.len() + 64);
        put_section(&mut out, id, data)
            .map(|()| Bytes::from(out))
            .map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))
    };
    send.send(Ok(header.into())).await.map_err(|_| gone())?;
    let mut seen = HashSet::new();
    let Some((end, data)) = chain.pop() else { return Ok(()) };
    for (id, data) in &chain {
        if inline_block(id).is_none() && seen.insert(*id) {
            send.send(Ok(section(id, data)?)).await.map_err(|_| gone())?;
        }
    }
    // Stack for a depth-first walk in link order. An entry carries its file offset if only part of
    // it is requested.
    let mut next = vec![(end, Some(data), bytes.as_ref().map(|_| 0u64))];
    // Nodes that were sent without all of their children.
    let mut partial = HashSet::new();
    while let Some((id, data, at)) = next.pop() {
        if send.is_closed() {
            return Err(gone());
        }
        check_pending(next.len())?;
        let is_inline = inline_block(&id).is_some();
        let was_sent = is_inline || (!dups && seen.contains(&id));
        // A node that recurs at another file offset may need different children.
        let leads_on = id.codec() == cid::DAG_PB && (is_inline || partial.remove(&id));
        if was_sent && !leads_on {
            continue;
        }
        let data = match data {
            Some(data) => data,
            None => block(source, &id).await?,
        };
        if !was_sent {
            send.send(Ok(section(&id, &data)?)).await.map_err(|_| gone())?;
            if !dups && seen.len() < SEEN_MAX {
                seen.insert(id);
            }
        }
        if scope == Scope::Block || id.codec() != cid::DAG_PB {
            continue;
        }
        let below = match node(&id, &data)? {
            Node::File { data, links, .. } if let (Some(bytes), Some(at)) = (&bytes, at) => {
                partial.insert(id);
                let mut at = at.saturating_add(data.len() as u64);
                let mut wanted = Vec::new();
                for link in links {
                    let end = at.saturating_add(link.size);
                    if at < bytes.end && end > bytes.start {
                        let is_whole = bytes.start <= at && end <= bytes.end;
                        wanted.push((link.cid, None, (!is_whole).then_some(at)));
                    }
                    at = end;
                }
                next.extend(wanted.into_iter().rev());
                continue;
            }
            // Entity scope excludes a directory's children.
            Node::Directory { .. } if scope == Scope::Entity => Vec::new(),
            Node::Shard { shards, .. } if scope == Scope::Entity => {
                shards.into_iter().map(|shard| shard.cid).collect()
            }
            other => other.children(),
        };
        next.extend(below.into_iter().rev().map(|id| (id, None, None)));
    }
    Ok(())
}
