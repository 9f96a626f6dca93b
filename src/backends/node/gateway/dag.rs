//! Reads DAG nodes and resolves a path through directories, HAMT shards and IPLD links.
//!
//! A *DAG* is a graph of blocks that link to each other by CID. A large directory is stored as a
//! hash array mapped trie (*HAMT*): the hash of a name selects the shard to read at each level.

use axum::body::Bytes;
use cairnfs_base::content::ipld::{self, PathEnd};
use cairnfs_base::content::{Node, bucket_of, inline_block, parse_node};
use cairnfs_base::types::{Cid, WideCid, cid};

use crate::node::source::Source;
use crate::{BackendError, ErrorKind};

/// Returns the block `id`: from the CID itself if that contains the data, and otherwise from
/// `source`.
pub(super) async fn load_block(source: &dyn Source, id: &Cid) -> Result<Bytes, BackendError> {
    match inline_block(id) {
        Some(inline) => Ok(inline),
        None => source.whole(id).await,
    }
}

/// Parses a block as a DAG node. Fails with `Unsupported` if it is not one.
pub(super) fn decode_node(id: &Cid, data: &Bytes) -> Result<Node, BackendError> {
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

/// The result of following a path from a root CID.
pub(super) struct Resolved {
    /// The CID at the end of the path.
    pub cid: Cid,
    /// The block at the end of the path.
    pub data: Bytes,
    /// The blocks that lead there, including HAMT shards.
    pub parents: Vec<(Cid, Bytes)>,
    /// The root, and the CID after each link that was followed.
    pub roots: Vec<Cid>,
}

/// Follows the path `names` from `root`, through directories and the links of other IPLD blocks.
///
/// Fails with `NotFound` if a name does not exist, and with `Unsupported` if the path ends at a
/// value inside a block.
pub(super) async fn resolve(
    source: &dyn Source,
    root: WideCid,
    mut names: &[&str],
) -> Result<Resolved, BackendError> {
    let cid = root.narrow();
    let data = match root.inline_block() {
        Some(inline) => Bytes::copy_from_slice(inline),
        None => load_block(source, &cid).await?,
    };

    let mut path = Resolved { cid, data, parents: Vec::new(), roots: vec![cid] };
    while let Some(name) = names.first() {
        path.parents.push((path.cid, path.data.clone()));
        let end = if path.cid.codec() == cid::DAG_PB {
            let target =
                find_entry(source, path.cid, path.data.clone(), name, &mut path.parents).await?;
            match target {
                Some(target) => PathEnd::Link { target, consumed: 1 },
                None => PathEnd::Missing,
            }
        } else {
            ipld::follow(&path.cid, &path.data, names)
        };

        match end {
            PathEnd::Link { target, consumed } => {
                path.data = load_block(source, &target).await?;
                path.cid = target;
                path.roots.push(target);
                names = &names[consumed..];
            }
            PathEnd::Missing => return Err(not_found(name)),
            PathEnd::Value => {
                let message = "the path ends inside a block; only links can be followed";
                return Err(BackendError::new(ErrorKind::Unsupported, message));
            }
        }
    }

    Ok(path)
}

fn not_found(name: &str) -> BackendError {
    BackendError::new(ErrorKind::NotFound, format!("`{}` does not exist", name.escape_debug()))
}

/// Looks up `name` in a directory and returns its CID. If it is found, the HAMT shards traversed
/// are appended to `traversed_shards`.
pub(super) async fn find_entry(
    source: &dyn Source,
    mut id: Cid,
    mut data: Bytes,
    name: &str,
    traversed_shards: &mut Vec<(Cid, Bytes)>,
) -> Result<Option<Cid>, BackendError> {
    let initial_len = traversed_shards.len();
    for level in 0.. {
        let (entries, next_shard) = match decode_node(&id, &data)? {
            Node::Directory { entries, .. } => (entries, None),
            Node::Shard { entries, shards, buckets, fanout, .. } => {
                // The depth is bounded by the number of bits in the name's hash.
                let bucket = bucket_of(name, fanout, level);
                let index = buckets.iter().position(|candidate| Some(*candidate) == bucket);
                let shard = index.and_then(|index| shards.get(index));
                (entries, shard.map(|shard| shard.cid))
            }
            _ => (Vec::new(), None),
        };
        if let Some(entry) = entries.into_iter().find(|entry| entry.name == name) {
            return Ok(Some(entry.link.cid));
        }

        let Some(next_shard) = next_shard else { break };
        id = next_shard;
        data = load_block(source, &id).await?;
        traversed_shards.push((id, data.clone()));
    }

    traversed_shards.truncate(initial_len);
    Ok(None)
}
