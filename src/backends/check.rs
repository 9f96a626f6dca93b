//! Argument validation that every backend performs before any I/O.
//!
//! Each function is named after the argument that it checks, as in `check::block(..)`.

use std::ops::Range;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid};

use super::error::{BackendError, ErrorKind, Result};

/// Maximum length of a name, in bytes.
pub(crate) const NAME_MAX: usize = 200;

/// Rejects a block that exceeds [`Block::MAX_LEN`], which no reader would accept.
pub fn block(block: &Block) -> Result<()> {
    if block.data.len() <= Block::MAX_LEN {
        return Ok(());
    }

    Err(BackendError::new(
        ErrorKind::Invalid,
        format!(
            "block {} has {} bytes; a block has at most {}",
            block.cid,
            block.data.len(),
            Block::MAX_LEN
        ),
    ))
}

/// Returns the requested range, or the whole block if there is none. Rejects a range that is out of
/// bounds.
pub fn range(cid: &Cid, requested: Option<Range<u64>>, len: u64) -> Result<Range<u64>> {
    let range = requested.unwrap_or(0..len);
    if range.start <= range.end && range.end <= len {
        return Ok(range);
    }

    Err(BackendError::new(
        ErrorKind::Invalid,
        format!(
            "requested range {} to {} is outside block {cid}, which has {len} bytes",
            range.start, range.end
        ),
    ))
}

/// Parses the CID in a name's file, or returns [`cid::of_nothing`] if it is not a CID.
///
/// Damage is not an error, so that one damaged name cannot fail a whole listing, and callers still
/// learn that it exists.
pub fn name_value(content: &[u8]) -> Cid {
    let Ok(text) = std::str::from_utf8(content) else { return cid::of_nothing() };
    text.trim_end().parse().unwrap_or_else(|_| cid::of_nothing())
}

/// Rejects a name that is not portable across backends. A valid name has 1 to 200 bytes from
/// `a-z0-9-_./`, and no component is empty, `.` or `..`.
pub fn name(name: &str) -> Result<()> {
    let is_allowed = |b: u8| {
        b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'-' | b'_' | b'.' | b'/')
    };
    let has_valid_bytes =
        !name.is_empty() && name.len() <= NAME_MAX && name.bytes().all(is_allowed);
    if has_valid_bytes && name.split('/').all(|part| !matches!(part, "" | "." | "..")) {
        return Ok(());
    }

    Err(BackendError::new(
        ErrorKind::Invalid,
        format!(
            "`{}` is not a valid name: use 1 to {NAME_MAX} of a-z, 0-9, `-`, `_`, `.`, and `/` \
             between parts",
            name.escape_debug()
        ),
    ))
}

/// Returns the requested range of a block that was downloaded whole.
pub(crate) fn slice(cid: &Cid, requested: Option<Range<u64>>, data: Bytes) -> Result<Bytes> {
    let range = range(cid, requested, data.len() as u64)?;
    Ok(data.slice(range.start as usize..range.end as usize))
}

/// Returns the error for a cursor that no listing has returned.
pub(crate) fn invalid_cursor(text: &str) -> BackendError {
    let message = format!("`{}` is not a valid page cursor", text.escape_debug());
    BackendError::new(ErrorKind::Invalid, message)
}
