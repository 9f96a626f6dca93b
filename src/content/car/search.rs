//! Finds the intact sections in damaged bytes, by trying every offset.
//!
//! A normal reader cannot continue after a damaged length, because it no longer knows where the
//! next section starts. This search accepts any position whose bytes parse as a section and match
//! their CID.

use std::io::Read;

use bytes::Bytes;

use crate::types::cid::{self, Verdict};
use crate::types::{Block, Cid};

/// The length of a section with the largest block.
pub(crate) const MAX_SECTION: usize = Block::MAX_LEN + 256;
/// Bytes that may be hashed in vain for each byte of input. Crafted input could otherwise cost a
/// block's worth of hashing at every few offsets.
const WASTE_PER_BYTE: u64 = 64;
const BASE_WASTE: u64 = 64 * MAX_SECTION as u64;

/// A section whose block matches its CID.
pub(crate) struct FoundSection {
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
    len: usize,
}

fn candidate_at(bytes: &[u8]) -> Option<Candidate<'_>> {
    let head = bytes.iter().take(4).position(|byte| *byte < 0x80)? + 1;
    let len = bytes[..head].iter().rev().fold(0, |len, byte| len << 7 | usize::from(byte & 0x7f));
    let mut data = bytes.get(head..head + len).filter(|rest| matches!(rest, [0x01 | 0x12, ..]))?;
    let cid = Cid::read_bytes(&mut data).ok().filter(|id| id.hash().digest().len() >= 20)?;
    (data.len() <= Block::MAX_LEN).then_some(Candidate { cid, data, len: head + len })
}

/// Visits the intact sections anywhere in `input`, and stops after `max_gap` bytes without one.
/// Returns whether the input was read to its end.
pub(crate) fn find_sections<E>(
    mut input: impl Read,
    max_gap: usize,
    visit: &mut dyn FnMut(FoundSection) -> Result<(), E>,
) -> Result<bool, E> {
    let mut window = Vec::new();
    let mut window_offset = 0;
    let mut position = 0;
    let mut skipped = 0;
    let mut wasted = 0;
    // Set once the input has no more bytes: true at its end, and false after a read error.
    let mut has_ended_cleanly = None;

    while skipped <= max_gap {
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
        let is_affordable = wasted <= BASE_WASTE + offset.saturating_mul(WASTE_PER_BYTE);
        if let Some(Candidate { cid, data, len }) = candidate_at(&window[position..])
            && is_affordable
        {
            match cid::verify(&cid, data) {
                Verdict::Match => {
                    let block = Block { cid, data: Bytes::copy_from_slice(data) };
                    visit(FoundSection { block, offset, head_len: len - data.len() })?;
                    position += len;
                    skipped = 0;
                    continue;
                }
                Verdict::Mismatch => wasted += data.len() as u64,
                Verdict::UnknownHash => {}
            }
        }

        position += 1;
        skipped += 1;
    }

    Ok(false)
}
