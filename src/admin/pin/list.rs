//! `cairn pin ls`: one page of pins, in index order or in tree order below a path.
//!
//! Listing a pin means *planning* it: the replicator works out its replication state and the work
//! that remains.
//!
//! A page that is not the last one ends with a cursor. In index order it encodes the key of the
//! last pin. In tree order it is `t` followed by the position of the walk, as numbers joined by
//! dots.

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::cid::{is_cid_reference, parse_cid};
use cairnfs_base::types::{BackendId, FileKind, Ino, printable};
use cairnfs_replication::{PinFilter, PinQuery};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{known_backend, resolve};
use cairnfs_volume::protocol::operations::pins::{ListPins, PinListing, What};

use crate::files::tree_walk::TreeWalk;
use crate::operation::{Context, Operation, Registered, register};

use super::cursor::{
    cursor_error, cursor_of_key, cursor_of_position, key_of_cursor, position_of_cursor,
};
use super::format::{fill_paths, listed_pin};
use super::select::{content_of, stored_cid_version};

pub(crate) const OPERATIONS: &[Registered] = &[register::<ListPins>()];

/// Maximum number of directory entries examined for one page.
pub(crate) const MAX_EXAMINED: usize = 4096;
/// Number of pins planned per batch.
const PLAN_BATCH: usize = 64;
/// The alphabet of base32 CIDs (multibase prefix `b`).
const BASE_32: &[u8] = b"abcdefghijklmnopqrstuvwxyz234567";

const BITS_PER_DIGIT: usize = 5;
/// An upper bound on the length of a CID prefix, as text and as bytes.
const MAX_CID_LEN: usize = 64;

/// Returns the start and end of the range of binary CIDs whose text form begins with `text`.
fn cid_range(volume: &Volume, text: &str) -> Result<(Vec<u8>, Vec<u8>)> {
    if is_cid_reference(text) {
        let cid = parse_cid(text).map_err(usage)?.narrow();
        let bytes = stored_cid_version(volume, cid)?.to_bytes();
        // Appending a zero byte gives the next larger key, so the range holds only this CID.
        let end = [bytes.as_slice(), &[0]].concat();
        return Ok((bytes, end));
    }

    let Some(digits) = base32_digits(text) else {
        let text = printable(text);
        return Err(usage(format!(
            "`{text}` is neither a path in the mount nor a CID prefix (b...)"
        )));
    };

    // A prefix need not end at a byte boundary. The smallest CID that has it continues with zero
    // bits, and the largest with one bits.
    let start = pack_digits(&digits, Padding::Zeros);
    let end = [pack_digits(&digits, Padding::Ones), vec![u8::MAX; MAX_CID_LEN]].concat();
    Ok((start, end))
}

/// Returns the values of the digits that follow the `b` of a CID prefix, or `None` if `text` is not
/// such a prefix.
fn base32_digits(text: &str) -> Option<Vec<usize>> {
    if text.len() > MAX_CID_LEN {
        return None;
    }
    let digits = text.strip_prefix('b')?;
    digits.bytes().map(|digit| BASE_32.iter().position(|letter| *letter == digit)).collect()
}

/// The bits that complete the last byte of a prefix.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Padding {
    Zeros,
    Ones,
}

/// Packs base32 digits, of five bits each, into bytes.
fn pack_digits(digits: &[usize], padding: Padding) -> Vec<u8> {
    let mut bits = Vec::new();
    for digit in digits {
        bits.extend((0..BITS_PER_DIGIT).rev().map(|shift| digit >> shift & 1 == 1));
    }
    bits.resize(bits.len().div_ceil(8) * 8, padding == Padding::Ones);

    let to_byte = |bits: &[bool]| bits.iter().fold(0u8, |byte, bit| byte << 1 | u8::from(*bit));
    bits.chunks(8).map(to_byte).collect()
}

impl Operation for ListPins {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<PinListing> {
        let mut page = list(volume, &self)?;
        fill_paths(volume, page.pins.iter_mut())?;
        Ok(page)
    }
}

fn list(volume: &Volume, request: &ListPins) -> Result<PinListing> {
    let ListPins {
        state,
        backend,
        prefix,
        min_size,
        max_size,
        since_s,
        until_s,
        sort,
        limit,
        after,
    } = request;

    let normalize = |text: &String| text.trim().to_lowercase().replace(['-', ' '], "_");
    let state: Option<PinFilter> =
        state.as_ref().map(|text| normalize(text).parse()).transpose().map_err(usage)?;
    let backend = match backend.as_deref() {
        Some("local") => Some(BackendId::local()),
        Some(id) => Some(known_backend(volume, id)?),
        None => None,
    };

    let mut query = PinQuery {
        state,
        backend,
        min_size: *min_size,
        max_size: *max_size,
        since_s: *since_s,
        until_s: *until_s,
        sort: sort.as_ref().map(|text| normalize(text).parse()).transpose().map_err(usage)?,
        limit: usize::from(*limit),
        ..PinQuery::default()
    };

    match prefix {
        Some(What::Path(_)) if query.sort.is_some() => {
            let text = "pins below a path are listed in tree order and cannot be sorted; omit \
                 the path or the sort order, or use `cairn query`";
            return Err(usage(text));
        }
        Some(What::Path(path)) => return list_below(volume, path, &query, after.as_deref()),
        Some(What::Cid(text)) => query.cids = Some(cid_range(volume, text)?),
        None => {}
    }

    query.after = after.as_deref().map(key_of_cursor).transpose()?;
    if query.after.as_ref().is_some_and(|key| !query.has(key)) {
        return Err(cursor_error());
    }

    let page = volume.replicator.list_pins(&query)?;
    Ok(PinListing {
        pins: page.pins.iter().map(|pin| listed_pin(None, pin)).collect(),
        examined: page.examined as u64,
        next: page.next.map(|key| cursor_of_key(&key)),
    })
}

/// Lists the pin of one file, if it matches the query.
fn list_file(volume: &Volume, ino: Ino, path: &[u8], query: &PinQuery) -> Result<PinListing> {
    let replicator = &volume.replicator;
    let locations = replicator.machine().locations();
    let content = content_of(volume, ino)?;
    let plan_context = replicator.machine().moment(&locations);

    let mut pins = Vec::new();
    if let Some((root, record)) = content
        && query.may_match(&record, &plan_context)
    {
        let planned_pins = replicator.show_pins(&[(root, record)])?;
        for pin in planned_pins.iter().filter(|pin| query.matches(pin)) {
            pins.push(listed_pin(Some(path), pin));
        }
    }
    Ok(PinListing { pins, examined: 1, next: None })
}

/// Lists the pins of the files below `path`, in tree order.
fn list_below(
    volume: &Volume,
    path: &[u8],
    query: &PinQuery,
    after: Option<&str>,
) -> Result<PinListing> {
    let (ino, _) = resolve(volume, path)?;
    let namespace = &volume.namespace;
    let replicator = &volume.replicator;
    if namespace.inode(ino)?.kind != FileKind::Directory {
        return list_file(volume, ino, path, query);
    }

    let mut walk = match after {
        None => TreeWalk::below(ino, path.to_vec()),
        Some(cursor) => {
            let position = position_of_cursor(cursor)?;
            TreeWalk::resume(namespace, ino, path.to_vec(), &position)?
        }
    };

    let mut pins = Vec::new();
    let locations = volume.registry.backend_table().read().locations();
    let plan_context = replicator.machine().moment(&locations);
    let mut examined = 0;
    let limit = query.limit.max(1);
    let next = loop {
        // Collect the candidates and plan them in one batch.
        let mut paths = Vec::new();
        let mut candidates = Vec::new();
        let mut is_walk_finished = false;
        debug_assert!(pins.len() < limit, "a full page must end the listing");
        let batch_size = PLAN_BATCH.min(limit - pins.len());
        while candidates.len() < batch_size && examined < MAX_EXAMINED {
            let Some((path, dentry)) = walk.next(namespace)? else {
                is_walk_finished = true;
                break;
            };
            examined += 1;
            if dentry.kind != FileKind::File {
                continue;
            }

            let content = content_of(volume, dentry.ino)?;
            if let Some(content) =
                content.filter(|(_, record)| query.may_match(record, &plan_context))
            {
                paths.push(path);
                candidates.push(content);
            }
        }

        let planned_pins = replicator.show_pins(&candidates)?;
        for (pin, path) in planned_pins.iter().zip(&paths) {
            if query.matches(pin) {
                pins.push(listed_pin(Some(path), pin));
            }
        }

        if is_walk_finished {
            break None;
        }
        if pins.len() >= limit || examined >= MAX_EXAMINED {
            break Some(cursor_of_position(&walk.position()));
        }
    };
    Ok(PinListing { pins, examined: examined as u64, next })
}
