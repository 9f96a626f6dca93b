//! Collects what an import needs to keep the CIDs that a tree has in its archive.
//!
//! A directory's block file holds the nodes that belong to no file's content, such as the
//! directory's own, so that they can be served again. See `src/docs/design/ipfs.md`.

use std::collections::HashSet;
use std::io::Write;

use bytes::Bytes;
use cairnfs_base::content::block_file::BlockFile;
use cairnfs_base::content::car::{encode_wide_header, put_section_head};
use cairnfs_base::content::{Link, Node, Sink, Subtree, inline_block, ipld, parse_node};
use cairnfs_base::types::{Cid, Name};
use cairnfs_metadata::{EntriesDigest, Origin};
use data_encoding::BASE64;

use super::block_index::Key;
use super::error::ArchiveError;
use super::import::Archive;
use super::node::ImportContent;

/// Describes a finished block file as file content. Its profile is `foreign`, the name for a tree
/// that no import profile builds.
fn block_file_content(Subtree { link, blocks }: Subtree) -> ImportContent {
    ImportContent { link, blocks, profile: "foreign".to_owned() }
}

/// Returns the origin of a symbolic link or an empty file.
pub(super) fn of_node(archive: &Archive, id: &Cid, block: &Bytes) -> Origin {
    let cid = archive.original_cid(id).to_string();
    let tsize = block.len() as u64;
    Origin { cid, tsize, state: String::new(), block: Some(BASE64.encode(block)) }
}

/// Returns the origin of a file that the archive links to as `id`, but whose `content` has a
/// different CID.
pub(super) fn of_file(archive: &Archive, id: &Cid, content: &Link) -> Origin {
    let cid = archive.original_cid(id).to_string();
    let state = Origin::state_of(Some(&content.cid));
    Origin { cid, tsize: content.tsize, state, block: None }
}

/// Packs the DAG under `root` into a CAR, and stores that as a file. Each block counts against
/// `block_budget`.
pub(super) fn car_file(
    archive: &Archive,
    root: &Cid,
    block_budget: &mut u64,
    sink: &mut Sink<'_>,
) -> Result<ImportContent, ArchiveError> {
    if let Some(codec) = archive.dag_stats().unknown_codec
        && !archive.extra.is_empty()
    {
        return Err(ArchiveError::Unusable(format!(
            "the links of codec 0x{codec:x} cannot be followed, so an import could lose blocks; \
             copy the archive into the mount as a file instead"
        )));
    }

    let mut file = BlockFile::car(archive.original_cid(root), sink)?;
    for_each_block(archive, root, &mut |id, data| {
        *block_budget = block_budget.checked_sub(1).ok_or_else(|| {
            let reason = "its DAGs repeat too many blocks (expansion limit); use --as-car";
            ArchiveError::Unusable(reason.into())
        })?;
        if inline_block(id).is_none() {
            file.push(id, data, sink)?;
        }
        Ok(())
    })?;

    let subtree = file.finish(sink)?.ok_or(ArchiveError::Missing(*root))?;
    Ok(block_file_content(subtree))
}

/// Writes the bytes of the file that [`car_file`] stores.
pub(super) fn write_car_file(
    archive: &Archive,
    root: &Cid,
    out: &mut dyn Write,
) -> Result<(), ArchiveError> {
    out.write_all(&encode_wide_header(&[archive.original_cid(root)])?)?;
    for_each_block(archive, root, &mut |id, data| {
        if inline_block(id).is_none() {
            put_section_head(out, id, data.len() as u64)?;
            out.write_all(&data)?;
        }
        Ok(())
    })
}

/// Visits each block under `root` once, depth first.
fn for_each_block(
    archive: &Archive,
    root: &Cid,
    visit: &mut dyn FnMut(&Cid, Bytes) -> Result<(), ArchiveError>,
) -> Result<(), ArchiveError> {
    let mut stack = vec![Key::of(root)];
    let mut seen = HashSet::new();
    while let Some(key) = stack.pop() {
        let id = key.cid();
        if seen.insert(key) {
            let data = archive.load(&id)?;
            stack.extend(ipld::children(&id, &data)?.iter().rev().map(|child| Key::of(&child.cid)));
            visit(&id, data)?;
        }
    }

    Ok(())
}

/// The records that let a directory keep its original CID.
pub(super) struct FinishedDirectory {
    pub origin: Origin,
    /// The block file of the directory's own nodes, unless they are all inline.
    pub blocks: Option<ImportContent>,
}

/// Collects the origin and the block file of a directory while its entries are created.
#[derive(Default)]
pub(super) struct DirectoryOrigin {
    digest: EntriesDigest,
    /// The nodes of its symbolic links and empty files. Their inodes store no content, so the
    /// directory's block file has to keep these nodes.
    nodes: Vec<Key>,
}

impl DirectoryOrigin {
    /// Adds an entry to the digest that identifies the state of the directory.
    pub fn add_entry(&mut self, name: &Name, target: &Cid) {
        self.digest.add(name.as_bytes(), target);
    }

    /// Keeps the node of a symbolic link or an empty file for the block file.
    pub fn add_node(&mut self, id: &Cid) {
        let key = Key::of(id);
        if self.nodes.last() != Some(&key) {
            self.nodes.push(key);
        }
    }

    /// Returns the origin of the directory `root`, and the block file of its own nodes.
    pub fn finish(
        self,
        archive: &Archive,
        root: &Cid,
        sink: &mut Sink<'_>,
    ) -> Result<FinishedDirectory, ArchiveError> {
        let mut file = BlockFile::concatenation();
        let mut seen = HashSet::new();
        let mut tsize = 0;
        let mut stack = self.nodes;
        stack.push(Key::of(root));

        while let Some(key) = stack.pop() {
            let id = key.cid();
            if !seen.insert(key) {
                continue;
            }

            let data = archive.load(&id)?;
            let (entries, child_links) = match parse_node(&id, &data)? {
                Node::Directory { entries, .. } => (entries, Vec::new()),
                Node::Shard { entries, shards, .. } => (entries, shards),
                Node::File { links, .. } => (Vec::new(), links),
                Node::Raw(_) | Node::Symlink { .. } => (Vec::new(), Vec::new()),
            };
            stack.extend(child_links.iter().map(|link| Key::of(&link.cid)));
            // `tsize` is the size of a block plus that of everything that it links to.
            if id == *root {
                let links = entries.iter().map(|entry| &entry.link).chain(&child_links);
                tsize = links.fold(data.len() as u64, |sum, link| sum.saturating_add(link.tsize));
            }

            if inline_block(&id).is_none() {
                file.push(&id, data, sink)?;
            }
        }

        let cid = archive.original_cid(root).to_string();
        let state = self.digest.state();
        let origin = Origin { cid, tsize, state, block: None };
        let blocks = file.finish(sink)?.map(block_file_content);
        Ok(FinishedDirectory { origin, blocks })
    }
}
