//! Builds the balanced DAG of a file from its bytes.
//!
//! The file is split into leaves of the profile's chunk size. Interior nodes link to up to
//! `max_links` children each, level by level, until one root remains. All leaves are at the same
//! depth.

use std::io::{ErrorKind, Read};

use bytes::Bytes;

use super::dag_pb::{PbLink, TYPE_FILE, UnixFs, encode};
use super::error::ContentError;
use super::hamt::node_cid;
use super::link::{Link, Sink};
use super::profile::Profile;
use crate::types::cid;

/// Encodes `data`, at most `chunk_size` bytes, as a leaf. Returns its link and its encoded node.
/// The node is `None` for a raw leaf, whose block is `data` itself.
#[must_use]
pub fn leaf(profile: &Profile, data: &[u8]) -> (Link, Option<Bytes>) {
    let size = data.len() as u64;
    if profile.raw_leaves {
        return (Link { cid: cid::of_raw(data), size, tsize: size }, None);
    }

    let unixfs = UnixFs {
        kind: TYPE_FILE,
        data: (!data.is_empty()).then(|| Bytes::copy_from_slice(data)),
        file_size: Some(size),
        ..UnixFs::default()
    };
    let block = encode(&[], &unixfs);
    let link = Link { cid: node_cid(profile, &block), size, tsize: block.len() as u64 };
    (link, Some(Bytes::from(block)))
}

/// Like [`leaf`] for each of `leaves`, and hashes several at once where it can.
pub fn encode_leaves(profile: &Profile, leaves: &[&[u8]]) -> Vec<(Link, Option<Bytes>)> {
    if !profile.raw_leaves {
        return leaves.iter().map(|data| leaf(profile, data)).collect();
    }
    let mut encoded = Vec::with_capacity(leaves.len());
    for (data, digest) in leaves.iter().zip(crate::types::sha256::digests(leaves)) {
        let size = data.len() as u64;
        let link = Link { cid: cid::v1(cid::RAW, &digest), size, tsize: size };
        encoded.push((link, None));
    }
    encoded
}

/// Encodes an interior node over `children`, passes it to `sink` and returns its link.
pub(super) fn emit_inner(
    profile: &Profile,
    children: &[Link],
    sink: &mut Sink<'_>,
) -> Result<Link, ContentError> {
    let (link, block) = encode_inner(profile, children);
    sink(link.cid, block)?;
    Ok(link)
}

/// Encodes an interior node over `children` and returns its link and block.
pub(super) fn encode_inner(profile: &Profile, children: &[Link]) -> (Link, Bytes) {
    let links: Vec<PbLink> = children
        .iter()
        .map(|child| PbLink { cid: child.cid, name: Vec::new(), tsize: child.tsize })
        .collect();
    let size = children.iter().fold(0u64, |sum, child| sum.saturating_add(child.size));
    let unixfs = UnixFs {
        kind: TYPE_FILE,
        file_size: Some(size),
        block_sizes: children.iter().map(|child| child.size).collect(),
        ..UnixFs::default()
    };
    let block = encode(&links, &unixfs);
    let tsize =
        children.iter().fold(block.len() as u64, |sum, child| sum.saturating_add(child.tsize));
    (Link { cid: node_cid(profile, &block), size, tsize }, Bytes::from(block))
}

/// Builds the empty file, which is a single zero-length leaf.
pub(super) fn emit_empty_file(
    profile: &Profile,
    sink: &mut Sink<'_>,
) -> Result<Link, ContentError> {
    let (link, block) = leaf(profile, &[]);
    sink(link.cid, block.unwrap_or_default())?;
    Ok(link)
}

/// Builds a balanced file DAG from leaves pushed in order, buffering at most one node per level.
pub struct FileBuilder {
    pub(super) profile: Profile,
    /// Pending links of each level, leaves first. No level exceeds `max_links`.
    levels: Vec<Vec<Link>>,
    /// Number of leaves pushed and interior nodes encoded so far.
    pub(super) blocks: u64,
}

impl FileBuilder {
    /// Creates a builder with no leaves.
    #[must_use]
    pub fn new(profile: Profile) -> Self {
        Self { profile, levels: vec![Vec::new()], blocks: 0 }
    }

    /// Adds the next leaf and passes any completed interior nodes to `sink`.
    ///
    /// # Errors
    /// Returns the error from `sink`.
    pub fn push(&mut self, leaf: Link, sink: &mut Sink<'_>) -> Result<(), ContentError> {
        self.blocks += 1;
        self.push_at(0, leaf, sink)
    }

    /// Adds a link to `level`, after flushing that level if it is full.
    fn push_at(
        &mut self,
        level: usize,
        link: Link,
        sink: &mut Sink<'_>,
    ) -> Result<(), ContentError> {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        if self.levels[level].len() == self.profile.max_links {
            self.flush(level, sink)?;
        }
        self.levels[level].push(link);
        Ok(())
    }

    /// Encodes the pending links of `level` as a node, and adds that to the level above.
    fn flush(&mut self, level: usize, sink: &mut Sink<'_>) -> Result<(), ContentError> {
        let children = std::mem::take(&mut self.levels[level]);
        let node = emit_inner(&self.profile, &children, sink)?;
        self.blocks += 1;
        self.push_at(level + 1, node, sink)
    }

    /// Returns the number of blocks so far, including duplicates. For the final count, use
    /// [`FileBuilder::finish_counted`].
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.blocks
    }

    /// Completes the tree and returns its root. With no leaves, the result is the empty file.
    ///
    /// # Errors
    /// Returns the error from `sink`.
    pub fn finish(self, sink: &mut Sink<'_>) -> Result<Link, ContentError> {
        self.finish_counted(sink).map(|(link, _)| link)
    }

    /// Like [`FileBuilder::finish`], but also returns the number of blocks in the DAG.
    ///
    /// # Errors
    /// Returns the error from `sink`.
    pub fn finish_counted(mut self, sink: &mut Sink<'_>) -> Result<(Link, u64), ContentError> {
        let mut level = 0;
        loop {
            let is_top = level + 1 == self.levels.len();
            match self.levels[level].as_slice() {
                // No leaf was pushed.
                [] if is_top => return emit_empty_file(&self.profile, sink).map(|link| (link, 1)),
                // A single link at the top level is the root.
                [only] if is_top => return Ok((*only, self.blocks)),
                [] => {}
                _ => self.flush(level, sink)?,
            }
            level += 1;
        }
    }
}

/// Chunks all of `reader` and passes every block, including leaves, to `sink`. Buffers one chunk,
/// plus one node per level.
///
/// # Errors
/// Returns the error from `reader` or `sink`.
pub fn import_file(
    profile: &Profile,
    reader: &mut dyn Read,
    sink: &mut Sink<'_>,
) -> Result<Link, ContentError> {
    let mut builder = FileBuilder::new(*profile);
    let mut chunk = vec![0u8; profile.chunk_size as usize];
    loop {
        let filled = read_chunk(reader, &mut chunk)?;
        if filled == 0 {
            return builder.finish(sink);
        }
        let (link, block) = leaf(profile, &chunk[..filled]);
        sink(link.cid, block.unwrap_or_else(|| Bytes::copy_from_slice(&chunk[..filled])))?;
        builder.push(link, sink)?;
    }
}

/// Reads until `buf` is full or the input ends, and returns the number of bytes read.
fn read_chunk(reader: &mut dyn Read, buf: &mut [u8]) -> std::io::Result<usize> {
    let mut filled = 0;
    while filled < buf.len() {
        match reader.read(&mut buf[filled..]) {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(e) if e.kind() == ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }

    Ok(filled)
}
