//! Builds and reads `UnixFS` directories and symbolic links.
//!
//! A small directory is one node that links to its entries. Above the profile's threshold, it is
//! split into a tree of shards (see `hamt`).

use std::collections::HashSet;

use bytes::Bytes;

use super::dag_pb::{PbLink, TYPE_DIRECTORY, TYPE_SYMLINK, UnixFs, encode, link_field_len};
use super::error::ContentError;
use super::hamt::{self, node_cid};
use super::link::{DirectoryEntry, Link, Load, Sink};
use super::node::{Node, inline_block, parse_node};
use super::profile::{DirectoryEstimate, Profile};
use crate::types::Cid;

/// The size of the data field of a directory without metadata.
const DATA_FIELD_BYTES: u64 = 4;
/// Maximum levels of shards below a directory's root.
const MAX_SHARD_DEPTH: usize = 16;

/// Builds a directory, flat or sharded according to the profile. The result depends only on the set
/// of entries, not on their order. The returned `Link::size` is 0.
///
/// # Errors
/// [`ContentError::DuplicateName`], or the error from `sink`.
pub fn build_directory(
    profile: &Profile,
    mut entries: Vec<DirectoryEntry>,
    sink: &mut Sink<'_>,
) -> Result<Link, ContentError> {
    entries.sort_by(|a, b| a.name.as_bytes().cmp(b.name.as_bytes()));
    if let Some(pair) = entries.windows(2).find(|pair| pair[0].name == pair[1].name) {
        return Err(ContentError::DuplicateName(pair[0].name.clone()));
    }
    if estimate_size(profile, &entries) > profile.hamt_threshold {
        return hamt::build(profile, entries, sink);
    }

    let links: Vec<PbLink> = entries
        .into_iter()
        .map(|entry| PbLink {
            cid: entry.link.cid,
            name: entry.name.into_bytes(),
            tsize: entry.link.tsize,
        })
        .collect();
    let unixfs = UnixFs { kind: TYPE_DIRECTORY, ..UnixFs::default() };
    hamt::emit(profile, &links, &unixfs, sink)
}

/// Returns the size in bytes by which the profile decides whether to shard a directory.
fn estimate_size(profile: &Profile, entries: &[DirectoryEntry]) -> u64 {
    let cid_len = |entry: &DirectoryEntry| entry.link.cid.encoded_len() as u64;
    match profile.estimate {
        DirectoryEstimate::Block => {
            let link_len = |entry: &DirectoryEntry| {
                link_field_len(cid_len(entry), entry.name.len() as u64, entry.link.tsize)
            };
            DATA_FIELD_BYTES + entries.iter().map(link_len).sum::<u64>()
        }
        DirectoryEstimate::Links => {
            entries.iter().map(|entry| cid_len(entry) + entry.name.len() as u64).sum()
        }
    }
}

/// Visits the entries of a flat or sharded directory in stored order.
///
/// # Errors
/// Returns the error from `load` or `visit`. Returns `Malformed` if `root` is not a directory or a
/// non-empty shard occurs twice, because a few repeated shards could expand to any number of
/// entries.
pub fn read_directory(
    root: &Cid,
    load: &mut Load<'_>,
    visit: &mut dyn FnMut(DirectoryEntry) -> Result<(), ContentError>,
) -> Result<(), ContentError> {
    read_present_shards(root, &mut |id| load(id).map(Some), visit)
}

/// Like [`read_directory`], but skips each shard for which `load` returns `None`.
pub fn read_present_shards(
    root: &Cid,
    load: &mut dyn FnMut(&Cid) -> Result<Option<Bytes>, ContentError>,
    visit: &mut dyn FnMut(DirectoryEntry) -> Result<(), ContentError>,
) -> Result<(), ContentError> {
    let mut stack = vec![(*root, 0usize)];
    let mut visited_shards = HashSet::new();
    while let Some((id, depth)) = stack.pop() {
        if depth > MAX_SHARD_DEPTH {
            return Err(ContentError::TooDeep(*root));
        }

        let block = match inline_block(&id) {
            Some(block) => Some(block),
            None => load(&id)?,
        };
        let Some(block) = block else { continue };
        match parse_node(&id, &block)? {
            Node::Directory { entries, .. } if depth == 0 => {
                for entry in entries {
                    visit(entry)?;
                }
            }
            Node::Shard { entries, shards, .. } => {
                let has_links = !entries.is_empty() || !shards.is_empty();
                if has_links && !visited_shards.insert(xxhash_rust::xxh3::xxh3_128(&block)) {
                    let reason = "a shard occurs twice in one directory".to_owned();
                    return Err(ContentError::Malformed { cid: id, codec: "hamt", reason });
                }
                for entry in entries {
                    visit(entry)?;
                }
                stack.extend(shards.iter().rev().map(|shard| (shard.cid, depth + 1)));
            }
            _ => {
                let reason = "not a directory".to_owned();
                return Err(ContentError::Malformed { cid: id, codec: "unixfs", reason });
            }
        }
    }

    Ok(())
}

/// Encodes a symbolic link (`UnixFS` type 4, always dag-pb). The target is stored verbatim.
#[must_use]
pub fn symlink(profile: &Profile, target: &[u8]) -> (Link, Bytes) {
    let unixfs = UnixFs {
        kind: TYPE_SYMLINK,
        data: Some(Bytes::copy_from_slice(target)),
        ..UnixFs::default()
    };
    let block = encode(&[], &unixfs);
    let link = Link {
        cid: node_cid(profile, &block),
        size: target.len() as u64,
        tsize: block.len() as u64,
    };
    (link, Bytes::from(block))
}
