//! Decodes and validates one `UnixFS` node.
//!
//! Blocks may come from other tools or from a damaged backend. [`parse_node`] therefore checks the
//! rules of the specification, and returns a [`Node`] that the rest of Cairn can rely on.

use bytes::Bytes;

use super::dag_pb::{self, PbNode, UnixFs};
use super::error::ContentError;
use super::link::{DirectoryEntry, Link};
use super::names::escape_name;
use crate::types::error::{Result, damaged};
use crate::types::{Cid, Timestamp, cid};

/// Maximum digest length of an identity CID (ipfs/specs, CVE-2023-25568).
const MAX_IDENTITY_BYTES: usize = 128;
/// Maximum HAMT fanout accepted (CVE-2023-23625).
const MAX_FANOUT: u64 = 1024;

/// Optional POSIX metadata of `UnixFS` 1.5.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UnixFsMetadata {
    /// Permission bits. Unknown high bits are preserved.
    pub mode: Option<u32>,
    /// Modification time.
    pub mtime: Option<Timestamp>,
}

/// A decoded block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Node {
    /// A raw leaf; the bytes are the content.
    Raw(Bytes),
    /// A file: inline bytes (a leaf) or links to children with their sizes.
    File {
        /// Content stored inline, which precedes that of the children.
        data: Bytes,
        /// Children in order; `Link::size` is the child's content size.
        links: Vec<Link>,
        /// Content bytes of the whole sub-DAG.
        size: u64,
        /// `UnixFS` 1.5 metadata.
        metadata: UnixFsMetadata,
    },
    /// A flat directory.
    Directory {
        /// The entries, in stored order.
        entries: Vec<DirectoryEntry>,
        /// `UnixFS` 1.5 metadata.
        metadata: UnixFsMetadata,
    },
    /// One shard of a sharded directory.
    Shard {
        /// Entries stored directly in this shard, one per bucket.
        entries: Vec<DirectoryEntry>,
        /// Links to child shards.
        shards: Vec<Link>,
        /// The bucket of each element of `shards`.
        buckets: Vec<usize>,
        /// Number of buckets per shard.
        fanout: u64,
        /// The CIDs of all entries and child shards, in stored order.
        order: Vec<Cid>,
        /// `UnixFS` 1.5 metadata (root shard only).
        metadata: UnixFsMetadata,
    },
    /// A symbolic link.
    Symlink {
        /// The link target, as raw bytes.
        target: Bytes,
        /// `UnixFS` 1.5 metadata.
        metadata: UnixFsMetadata,
    },
}

impl Node {
    /// Returns the CIDs of all children, in stored order.
    #[must_use]
    pub fn children(&self) -> Vec<Cid> {
        match self {
            Self::Raw(_) | Self::Symlink { .. } => Vec::new(),
            Self::File { links, .. } => links.iter().map(|link| link.cid).collect(),
            Self::Directory { entries, .. } => entries.iter().map(|entry| entry.link.cid).collect(),
            Self::Shard { order, .. } => order.clone(),
        }
    }

    /// Returns the `UnixFS` 1.5 metadata, which is empty for a raw block.
    #[must_use]
    pub fn metadata(&self) -> UnixFsMetadata {
        match self {
            Self::Raw(_) => UnixFsMetadata::default(),
            Self::File { metadata, .. }
            | Self::Directory { metadata, .. }
            | Self::Shard { metadata, .. }
            | Self::Symlink { metadata, .. } => *metadata,
        }
    }
}

/// Returns the block embedded in an identity CID, or `None` for any other CID.
#[must_use]
pub fn inline_block(id: &Cid) -> Option<Bytes> {
    (id.hash().code() == cid::IDENTITY).then(|| Bytes::copy_from_slice(id.hash().digest()))
}

/// Returns whether a CID embeds its whole DAG, which then needs no storage. An inline node may also
/// link to stored blocks.
pub fn is_self_contained(id: &Cid) -> bool {
    let node = inline_block(id).and_then(|block| parse_node(id, &block).ok());
    node.is_some_and(|node| node.children().iter().all(is_self_contained))
}

/// Decodes a block whose hash has already been verified.
///
/// # Errors
/// `Malformed` if the block violates a dag-pb, `UnixFS` or HAMT rule, such as block sizes that do
/// not match the links or a fanout over 1024. `UnsupportedCodec` for other codecs.
pub fn parse_node(id: &Cid, data: &Bytes) -> Result<Node, ContentError> {
    let malformed = |codec, reason: String| ContentError::Malformed { cid: *id, codec, reason };
    if id.hash().code() == cid::IDENTITY && data.len() > MAX_IDENTITY_BYTES {
        return Err(malformed("unixfs", format!("an identity CID of {} bytes", data.len())));
    }

    match id.codec() {
        cid::RAW => return Ok(Node::Raw(data.clone())),
        cid::DAG_PB => {}
        codec => return Err(ContentError::UnsupportedCodec { cid: *id, codec }),
    }

    let node = dag_pb::decode(data).map_err(|reason| malformed("dag-pb", reason.into()))?;
    let unixfs = match &node.data {
        Some(data) => {
            dag_pb::decode_unixfs(data).map_err(|reason| malformed("unixfs", reason.into()))?
        }
        None => return Err(malformed("unixfs", "a node without data".into())),
    };
    parse_unixfs(node, unixfs).map_err(|reason| malformed("unixfs", reason.into()))
}

/// Checks a node against the rules of its `UnixFS` type.
fn parse_unixfs(node: PbNode, unixfs: UnixFs) -> Result<Node> {
    let metadata = UnixFsMetadata { mode: unixfs.mode, mtime: unixfs.mtime };
    match unixfs.kind {
        dag_pb::TYPE_RAW | dag_pb::TYPE_FILE => parse_file(node, unixfs, metadata),
        dag_pb::TYPE_DIRECTORY => {
            let prefix_len = 0;
            let entries = node.links.into_iter().map(|link| parse_entry(link, prefix_len));
            Ok(Node::Directory { entries: entries.collect::<Result<_>>()?, metadata })
        }
        dag_pb::TYPE_SYMLINK if node.links.is_empty() => {
            Ok(Node::Symlink { target: unixfs.data.unwrap_or_default(), metadata })
        }
        dag_pb::TYPE_SYMLINK => Err(damaged("a symlink with links")),
        dag_pb::TYPE_HAMT => parse_shard(node, &unixfs, metadata),
        kind => Err(damaged(format!("type {kind} is not a file, directory, symlink or shard"))),
    }
}

/// Pairs each link of a file with its block size, and checks that they add up to the file's size.
fn parse_file(node: PbNode, unixfs: UnixFs, metadata: UnixFsMetadata) -> Result<Node> {
    if node.links.len() != unixfs.block_sizes.len() {
        return Err(damaged(format!(
            "{} links, {} block sizes",
            node.links.len(),
            unixfs.block_sizes.len()
        )));
    }

    let data = unixfs.data.unwrap_or_default();
    let mut size = data.len() as u64;
    let mut links = Vec::with_capacity(node.links.len());
    for (link, child_size) in node.links.into_iter().zip(unixfs.block_sizes) {
        size = size.checked_add(child_size).ok_or_else(|| damaged("sizes over 64 bits"))?;
        links.push(Link { cid: link.cid, size: child_size, tsize: link.tsize });
    }

    match unixfs.file_size {
        Some(declared_size) if declared_size != size => Err(damaged(format!(
            "declared file size is {declared_size}, but its parts total {size}"
        ))),
        _ => Ok(Node::File { data, links, size, metadata }),
    }
}

/// Converts a link into a directory entry, dropping the first `prefix_len` bytes of its name.
fn parse_entry(link: dag_pb::PbLink, prefix_len: usize) -> Result<DirectoryEntry> {
    // Kubo stores the bytes of a file name as they are, so a name may not be valid UTF-8.
    let name = String::from_utf8(link.name).unwrap_or_else(|name| escape_name(name.as_bytes()));
    let name =
        name.get(prefix_len..).ok_or_else(|| damaged("a shard link with a short name"))?.to_owned();
    Ok(DirectoryEntry { name, link: Link { cid: link.cid, size: 0, tsize: link.tsize } })
}

/// Checks that a shard's links are in bucket order and match its bitmap. A link whose name is only
/// a bucket leads to a child shard, and any other is an entry.
fn parse_shard(node: PbNode, unixfs: &UnixFs, metadata: UnixFsMetadata) -> Result<Node> {
    let fanout = unixfs.fanout.ok_or_else(|| damaged("a shard without a fanout"))?;
    if !fanout.is_power_of_two() || !(8..=MAX_FANOUT).contains(&fanout) {
        return Err(damaged(format!("a fanout of {fanout}")));
    }
    if unixfs.hash_type != Some(super::hamt::MURMUR3_X64_64) {
        return Err(damaged("a shard hashed with something other than murmur3-x64-64"));
    }

    // Each link's name starts with its bucket, in as many hexadecimal digits as the last one needs.
    let prefix_len = format!("{:X}", fanout - 1).len();
    let bitmap = unixfs.data.as_deref().unwrap_or_default();
    if bitmap.len() as u64 > fanout / 8 {
        return Err(damaged(format!("a bitmap of {} bytes", bitmap.len())));
    }

    let bits: u32 = bitmap.iter().map(|byte| byte.count_ones()).sum();
    if bits as usize != node.links.len() {
        return Err(damaged(format!("{} links, {bits} bits", node.links.len())));
    }

    let mut entries = Vec::new();
    let mut shards = Vec::new();
    let mut buckets = Vec::new();
    let order = node.links.iter().map(|link| link.cid).collect();
    let mut previous_bucket = None;
    for link in node.links {
        let bucket = parse_bucket(&link.name, prefix_len)
            .ok_or_else(|| damaged("a shard link without a bucket"))?;
        if previous_bucket.is_some_and(|previous_bucket| bucket <= previous_bucket) {
            return Err(damaged(format!("bucket {bucket:X} out of order")));
        }
        previous_bucket = Some(bucket);

        if !has_bucket(bitmap, bucket) {
            return Err(damaged(format!("bucket {bucket:X} is not in the bitmap")));
        }

        if link.name.len() == prefix_len {
            shards.push(Link { cid: link.cid, size: 0, tsize: link.tsize });
            buckets.push(bucket);
        } else {
            entries.push(parse_entry(link, prefix_len)?);
        }
    }

    Ok(Node::Shard { entries, shards, buckets, fanout, order, metadata })
}

/// Returns whether a shard's bitmap has the bit of `bucket` set. The bitmap is a big-endian integer
/// whose leading zero bytes may be absent.
fn has_bucket(bitmap: &[u8], bucket: usize) -> bool {
    let Some(index) = bitmap.len().checked_sub(bucket / 8 + 1) else { return false };
    (bitmap[index] >> (bucket % 8)) & 1 == 1
}

/// Parses the bucket from the upper-case hexadecimal prefix of a shard link's name.
fn parse_bucket(name: &[u8], digits: usize) -> Option<usize> {
    let digits = std::str::from_utf8(name.get(..digits)?).ok()?;
    if !digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'A'..=b'F')) {
        return None;
    }
    usize::from_str_radix(digits, 16).ok()
}
