//! Reads DAG nodes and resolves a path through directories and HAMT shards.

use axum::body::Bytes;

use crate::backends::{BackendError, ErrorKind};
use crate::content::{Node, bucket_of, inline_block, parse_node};
use crate::node::source::Source;
use crate::types::Cid;

pub(super) async fn block(source: &dyn Source, id: &Cid) -> Result<Bytes, BackendError> {
    match inline_block(id) {
        Some(inline) => Ok(inline),
        None => source.whole(id).await,
    }
}

pub(super) fn node(id: &Cid, data: &Bytes) -> Result<Node, BackendError> {
    parse_node(id, data).map_err(|error| {
        BackendError::new(
            ErrorKind::Unsupported,
            format!("block {id} is not a valid DAG node: {error}"),
        )
    })
}

/// Fails if a traversal has too many pending links, which bounds its memory use.
pub(super) fn check_pending(links: usize) -> Result<(), BackendError> {
    const MAX_PENDING_LINKS: usize = 1 << 20;
    if links <= MAX_PENDING_LINKS {
        return Ok(());
    }
    let message =
        format!("the nodes on one path have more than {MAX_PENDING_LINKS} links (path limit)");
    Err(BackendError::new(ErrorKind::Unsupported, message))
}

/// Returns the blocks along a path, from `root` to the target.
pub(super) async fn resolve(
    source: &dyn Source,
    root: Cid,
    names: &[&str],
) -> Result<Vec<(Cid, Bytes)>, BackendError> {
    let mut chain = vec![(root, block(source, &root).await?)];
    for name in names {
        let (id, data) = chain.last().cloned().ok_or_else(|| not_found(name))?;
        let found =
            entry(source, (id, data), name, &mut chain).await?.ok_or_else(|| not_found(name))?;
        chain.push((found, block(source, &found).await?));
    }
    Ok(chain)
}

fn not_found(name: &str) -> BackendError {
    BackendError::new(ErrorKind::NotFound, format!("`{}` does not exist", name.escape_debug()))
}

/// Looks up `name` in a directory and returns its CID. If it is found, the HAMT shards traversed
/// are appended to `chain`.
pub(super) async fn entry(
    source: &dyn Source,
    (mut id, mut data): (Cid, Bytes),
    name: &str,
    chain: &mut Vec<(Cid, Bytes)>,
) -> Result<Option<Cid>, BackendError> {
    let length = chain.len();
    for level in 0.. {
        let (entries, shard) = match node(&id, &data)? {
            Node::Directory { entries, .. } => (entries, None),
            Node::Shard { entries, shards, buckets, fanout, .. } => {
                // The depth is bounded by the number of bits in the name's hash.
                let bucket = bucket_of(name, fanout, level);
                let at = buckets.iter().position(|one| Some(*one) == bucket);
                (entries, at.and_then(|at| shards.get(at)).map(|shard| shard.cid))
            }
            _ => (Vec::new(), None),
        };
        if let Some(found) = entries.into_iter().find(|entry| entry.name == name) {
            return Ok(Some(found.link.cid));
        }
        let Some(shard) = shard else { break };
        id = shard;
        data = block(source, &id).await?;
        chain.push((id, data.clone()));
    }
    chain.truncate(length);
    Ok(None)
}
