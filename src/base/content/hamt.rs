//! HAMT-sharded directories (ipfs/specs `src/unixfs.md`, "`HAMTDirectory`").
//!
//! A directory that is too large for one block becomes a hash array mapped trie (HAMT). Each node,
//! or *shard*, uses the next bits of a name's hash to select a *bucket*. A bucket holds one entry,
//! or a child shard if several names fall into it.

use std::io::Cursor;

use bytes::Bytes;

use super::dag_pb::{PbLink, TYPE_HAMT, UnixFs, encode};
use super::error::ContentError;
use super::link::{DirectoryEntry, Link, Sink};
use super::profile::Profile;
use crate::types::{Cid, cid};

/// Multicodec of murmur3-x64-64.
pub(super) const MURMUR3_X64_64: u64 = 0x22;
/// A 64-bit hash provides 8 levels at 8 bits per level.
const MAX_DEPTH: usize = 8;

/// Returns the first 64 bits of murmur3 x64 128 (seed 0), as big-endian bytes.
fn hash(name: &str) -> Result<[u8; 8], ContentError> {
    let full = murmur3::murmur3_x64_128(&mut Cursor::new(name.as_bytes()), 0)?;
    Ok((full as u64).to_be_bytes())
}

/// Returns the bucket of `name` in a shard `level` levels below the root, or `None` if the hash has
/// no bits left. `fanout` must be a power of two.
#[must_use]
pub fn bucket_of(name: &str, fanout: u64, level: u32) -> Option<usize> {
    // Each level consumes the next bits of the hash, starting with the most significant.
    let bits_per_level = fanout.trailing_zeros();
    let unused_bits = u64::BITS.checked_sub(bits_per_level.checked_mul(level + 1)?)?;
    let hash = u64::from_be_bytes(hash(name).ok()?);
    usize::try_from((hash >> unused_bits) & (fanout - 1)).ok()
}

/// A directory entry with the hash of its name. Byte `n` of the hash is its bucket on level `n`.
struct HashedEntry {
    hash: [u8; 8],
    entry: DirectoryEntry,
}

/// Builds a sharded directory from entries in any order.
pub(super) fn build(
    profile: &Profile,
    entries: Vec<DirectoryEntry>,
    sink: &mut Sink<'_>,
) -> Result<Link, ContentError> {
    let mut hashed = Vec::with_capacity(entries.len());
    for entry in entries {
        hashed.push(HashedEntry { hash: hash(&entry.name)?, entry });
    }
    hashed.sort_by(|a, b| a.hash.cmp(&b.hash).then_with(|| a.entry.name.cmp(&b.entry.name)));
    build_shard(profile, &hashed, 0, sink)
}

/// Builds the shard at `level` and all shards below it. `entries` must be sorted by hash.
fn build_shard(
    profile: &Profile,
    entries: &[HashedEntry],
    level: usize,
    sink: &mut Sink<'_>,
) -> Result<Link, ContentError> {
    if level >= MAX_DEPTH {
        return Err(ContentError::TooDeep(Cid::default()));
    }

    let mut links = Vec::new();
    let mut bitmap = vec![0u8; profile.hamt_fanout / 8];
    let mut rest = entries;
    while let Some(first) = rest.first() {
        let bucket = first.hash[level];
        let count = rest.iter().take_while(|next| next.hash[level] == bucket).count();
        let (group, tail) = rest.split_at(count);
        rest = tail;

        // The bitmap is big-endian: bit 0 is the lowest bit of the last byte.
        let byte_index = bitmap.len() - 1 - usize::from(bucket) / 8;
        bitmap[byte_index] |= 1 << (bucket % 8);

        // A link's name starts with its bucket in hexadecimal. A child shard has no further name.
        let link = if let [HashedEntry { entry, .. }] = group {
            PbLink {
                cid: entry.link.cid,
                name: format!("{bucket:02X}{}", entry.name).into_bytes(),
                tsize: entry.link.tsize,
            }
        } else {
            let child_shard = build_shard(profile, group, level + 1, sink)?;
            let name = format!("{bucket:02X}").into_bytes();
            PbLink { cid: child_shard.cid, name, tsize: child_shard.tsize }
        };
        links.push(link);
    }

    let leading_zero_bytes = bitmap.iter().take_while(|b| **b == 0).count();
    let unixfs = UnixFs {
        kind: TYPE_HAMT,
        data: Some(Bytes::from(bitmap.split_off(leading_zero_bytes))),
        hash_type: Some(MURMUR3_X64_64),
        fanout: Some(profile.hamt_fanout as u64),
        ..UnixFs::default()
    };
    emit(profile, &links, &unixfs, sink)
}

/// Encodes a directory node or shard, passes it to `sink` and returns its link.
pub(super) fn emit(
    profile: &Profile,
    links: &[PbLink],
    unixfs: &UnixFs,
    sink: &mut Sink<'_>,
) -> Result<Link, ContentError> {
    let block = encode(links, unixfs);
    let id = node_cid(profile, &block);
    let block_len = block.len() as u64;
    // Sizes in imported links are untrusted, so saturate instead of overflowing.
    let tsize = links.iter().fold(block_len, |sum, link| sum.saturating_add(link.tsize));
    let link = Link { cid: id, size: 0, tsize };
    sink(id, Bytes::from(block))?;
    Ok(link)
}

/// Returns the CID of a dag-pb block under `profile`.
pub(super) fn node_cid(profile: &Profile, block: &[u8]) -> Cid {
    let digest = cid::sha256(block);
    if profile.cid_version == 0 { cid::v0(&digest) } else { cid::v1(cid::DAG_PB, &digest) }
}
