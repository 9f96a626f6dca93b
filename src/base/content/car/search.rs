//! Finds the intact sections in damaged bytes, by trying every offset.
//!
//! A normal reader cannot continue after a damaged length, because it no longer knows where the
//! next section starts. This search accepts any position whose bytes parse as a section and match
//! their CID. Hashing a candidate that does not match is *waste*, which is limited to a budget that
//! grows with the input.

use std::io::Read;

use bytes::Bytes;

use crate::types::cid::{self, Verdict};
use crate::types::{Block, Cid};

/// The length of a section with the largest block.
pub const MAX_SECTION: usize = Block::MAX_LEN + 256;
/// Bytes that may be hashed in vain for each byte of input. Crafted input could otherwise cost a
/// block's worth of hashing at every few offsets.
const WASTE_PER_BYTE: u64 = 64;
/// Bytes that may be hashed in vain regardless of the length of the input.
const BASE_WASTE: u64 = 64 * MAX_SECTION as u64;

/// The longest varint that the length of a section can need.
const MAX_PREFIX_BYTES: usize = 4;
/// The bit that is set in every byte of a varint except the last.
const VARINT_CONTINUES: u8 = 0x80;
/// The first byte of a `CIDv1` is its version, and that of a `CIDv0` is the code of sha2-256.
const CID_V1_START: u8 = 0x01;
const CID_V0_START: u8 = 0x12;
/// A shorter digest could match random bytes by chance.
const MIN_DIGEST_BYTES: usize = 20;

/// A section whose block matches its CID.
pub struct FoundSection {
    pub block: Block,
    /// The section's offset from the start of the input.
    pub offset: u64,
    /// The length of the section's length prefix and CID.
    pub head_len: usize,
}

/// Bytes that have the form of a section.
struct Candidate<'b> {
    cid: Cid,
    data: &'b [u8],
    /// The length of the whole section.
    len: usize,
}

/// Parses the start of `bytes` as a section, without checking the hash.
fn candidate_at(bytes: &[u8]) -> Option<Candidate<'_>> {
    // The length prefix is a varint: seven bits per byte, least significant first.
    let prefix_len =
        bytes.iter().take(MAX_PREFIX_BYTES).position(|byte| *byte < VARINT_CONTINUES)? + 1;
    let body_len = bytes[..prefix_len]
        .iter()
        .rev()
        .fold(0, |len, byte| len << 7 | usize::from(byte & !VARINT_CONTINUES));
    let len = prefix_len + body_len;

    let body = bytes.get(prefix_len..len)?;
    if !matches!(body, [CID_V1_START | CID_V0_START, ..]) {
        return None;
    }

    // Reading the CID advances `data` past it.
    let mut data = body;
    let cid = Cid::read_bytes(&mut data).ok()?;
    if cid.hash().digest().len() < MIN_DIGEST_BYTES || data.len() > Block::MAX_LEN {
        return None;
    }
    Some(Candidate { cid, data, len })
}

/// Visits the intact sections anywhere in `input`, and stops after `max_gap` bytes without one.
/// Returns whether the input was read to its end.
pub fn find_sections<E>(
    mut input: impl Read,
    max_gap: usize,
    visit: &mut dyn FnMut(FoundSection) -> Result<(), E>,
) -> Result<bool, E> {
    let mut window = Vec::new();
    let mut window_offset = 0;
    let mut position = 0;
    let mut gap_bytes = 0;
    let mut wasted_bytes = 0;
    // Set once the input has no more bytes: true at its end, and false after a read error.
    let mut has_ended_cleanly = None;

    while gap_bytes <= max_gap {
        // Refill the window, so that it holds the longest section that could start at `position`.
        if has_ended_cleanly.is_none() && window.len() - position < MAX_SECTION {
            window_offset += position as u64;
            window.drain(..position);
            position = 0;
            has_ended_cleanly =
                match input.by_ref().take(MAX_SECTION as u64).read_to_end(&mut window) {
                    Ok(MAX_SECTION) => None,
                    end => Some(end.is_ok()),
                };
        }
        if position == window.len() {
            return Ok(has_ended_cleanly == Some(true));
        }

        let offset = window_offset + position as u64;
        let is_within_budget = wasted_bytes <= BASE_WASTE + offset.saturating_mul(WASTE_PER_BYTE);
        if let Some(Candidate { cid, data, len }) = candidate_at(&window[position..])
            && is_within_budget
        {
            match cid::verify(&cid, data) {
                Verdict::Match => {
                    let block = Block { cid, data: Bytes::copy_from_slice(data) };
                    visit(FoundSection { block, offset, head_len: len - data.len() })?;
                    position += len;
                    gap_bytes = 0;
                    continue;
                }
                Verdict::Mismatch => wasted_bytes += data.len() as u64,
                Verdict::UnknownHash => {}
            }
        }

        position += 1;
        gap_bytes += 1;
    }

    Ok(false)
}
