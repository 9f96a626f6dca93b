//! Streams a `UnixFS` file or directory as a tar archive.
//!
//! `UnixFS` is the format in which IPFS stores files and directories as blocks.
//!
//! A task walks the tree depth first, and sends each node's header and content through a bounded
//! channel. The DAG is untrusted, so names that could leave the archive's root are refused, and the
//! memory of the pending entries is limited.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::body::Bytes;
use axum::http::header::ETAG;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use cairnfs_base::content::tar::{self, TarEntry};
use cairnfs_base::content::{Node, unescape_name};
use cairnfs_base::types::{Cid, FileKind, Name};
use tokio::sync::mpsc;

use super::dag::{Resolved, check_pending, decode_node, load_block};
use super::range::is_not_modified;
use super::request::TAR;
use super::response::set_block_headers;
use super::unixfs::{BUFFERED_CHUNKS, body_of, send_range};
use crate::node::error::HttpResult;
use crate::node::source::Source;
use crate::{BackendError, ErrorKind};

/// The maximum length of a directory's path. Linux cannot extract a longer one.
const MAX_PATH_BYTES: usize = 4095;
/// This many bytes of pending paths count as one link toward the limit of [`check_pending`].
const PATH_BYTES_PER_LINK: usize = 100;

/// A node that the traversal has yet to visit, with its path in the archive. A HAMT shard below a
/// directory has the path of that directory, and gets no tar header.
struct PendingNode {
    cid: Cid,
    path: PathBuf,
    is_shard: bool,
}

fn unsupported(error: impl std::fmt::Display) -> BackendError {
    BackendError::new(ErrorKind::Unsupported, format!("cannot write a tar archive: {error}"))
}

/// Returns the entries and shards of a node. Refuses names that could leave the archive's root.
fn children(node: &Node, path: &Path) -> Result<Vec<PendingNode>, BackendError> {
    let (entries, shards) = match node {
        Node::Directory { entries, .. } => (&entries[..], &[][..]),
        Node::Shard { entries, shards, .. } => (&entries[..], &shards[..]),
        _ => return Ok(Vec::new()),
    };
    if path.as_os_str().len() > MAX_PATH_BYTES {
        return Err(unsupported("a path is too long"));
    }

    let mut pending = Vec::new();
    for entry in entries {
        let name = Name::new(unescape_name(&entry.name)).map_err(unsupported)?;
        let path = path.join(OsStr::from_bytes(name.as_bytes()));
        pending.push(PendingNode { cid: entry.link.cid, path, is_shard: false });
    }

    pending.extend(shards.iter().map(|link| PendingNode {
        cid: link.cid,
        path: path.into(),
        is_shard: true,
    }));
    Ok(pending)
}

/// Returns the length of the data that follows a node's header.
fn content_len(node: &Node) -> u64 {
    match node {
        Node::Raw(data) => data.len() as u64,
        Node::File { size, .. } => *size,
        Node::Symlink { .. } | Node::Directory { .. } | Node::Shard { .. } => 0,
    }
}

/// Returns the header records of a node.
fn encode_header(node: &Node, path: &Path) -> std::io::Result<Bytes> {
    let (kind, default_mode) = match node {
        Node::Raw(_) | Node::File { .. } => (FileKind::File, 0o644),
        Node::Symlink { .. } => (FileKind::Symlink, 0o777),
        Node::Directory { .. } | Node::Shard { .. } => (FileKind::Directory, 0o755),
    };

    let metadata = node.metadata();
    let entry = TarEntry {
        path: path.as_os_str().as_bytes(),
        kind,
        mode: metadata.mode.map_or(default_mode, |mode| mode & 0o777),
        uid: 0,
        gid: 0,
        mtime: metadata.mtime,
        size: content_len(node),
        target: if let Node::Symlink { target, .. } = node { target } else { &[] },
        xattrs: &[],
    };
    Ok(entry.header()?.unwrap_or_default().into())
}

/// Walks the tree at `root` depth-first, and passes the archive to `sender` in chunks.
async fn write_archive(
    source: &dyn Source,
    root: Cid,
    sender: &mpsc::Sender<Result<Bytes, BackendError>>,
) -> Result<(), BackendError> {
    let disconnected = |_| BackendError::new(ErrorKind::Unavailable, "the client disconnected");
    let mut stack = vec![PendingNode { cid: root, path: root.to_string().into(), is_shard: false }];
    let mut pending_path_bytes = 0;
    while let Some(PendingNode { cid, path, is_shard }) = stack.pop() {
        let node = decode_node(&cid, &load_block(source, &cid).await?)?;
        let child_nodes = children(&node, &path)?;
        pending_path_bytes +=
            child_nodes.iter().map(|child| child.path.as_os_str().len()).sum::<usize>();
        pending_path_bytes = pending_path_bytes.saturating_sub(path.as_os_str().len());
        stack.extend(child_nodes.into_iter().rev());
        check_pending(stack.len() + pending_path_bytes / PATH_BYTES_PER_LINK)?;

        if is_shard {
            // A shard produces no output. Sending an empty chunk detects a disconnected client.
            sender.send(Ok(Bytes::new())).await.map_err(disconnected)?;
            continue;
        }

        let header = encode_header(&node, &path).map_err(unsupported)?;
        let len = content_len(&node);
        sender.send(Ok(header)).await.map_err(disconnected)?;
        send_range(source, node, 0..len, sender).await?;
        sender.send(Ok(tar::padding(len).into())).await.map_err(disconnected)?;
    }

    sender.send(Ok(tar::END.into())).await.map_err(disconnected)
}

/// Responds with a tar archive of the node at the end of `path`. The top entry is named after its
/// CID.
pub(super) fn respond(
    source: &Arc<dyn Source>,
    path: &Resolved,
    headers: &HeaderMap,
) -> HttpResult {
    let id = path.cid;
    let source = Arc::clone(source);
    let etag = format!("W/\"{id}.x-tar\"");
    if is_not_modified(headers, &etag, None) {
        return Ok((StatusCode::NOT_MODIFIED, [(ETAG, etag)]).into_response());
    }

    // Check the top node now, while an error can still be sent as a status. Errors further down can
    // only abort the response.
    children(&decode_node(&id, &path.data)?, "".as_ref())?;
    let (sender, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    tokio::spawn(async move {
        let _hold = source.hold();
        if let Err(error) = write_archive(&*source, id, &sender).await {
            tracing::debug!(%error, %id, "cannot stream the tar archive; aborting the response");
            // The client may have disconnected.
            drop(sender.send(Err(error)).await);
        }
    });

    let mut response = body_of(receiver).into_response();
    set_block_headers(&mut response, &format!("{id}.tar"), TAR, &etag)?;
    Ok(response)
}
