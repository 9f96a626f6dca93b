//! Encodes and decodes the pagination cursors of pin and queue listings.
//!
//! The first letter of a cursor gives its kind: `t` for the position of a tree walk, and `k` for an
//! index key in hexadecimal.

use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::hex;

pub(crate) fn cursor_error() -> Error {
    usage("--after is not a valid cursor for this list; omit it to start from the beginning")
}

/// Encodes the position of a tree walk as `t` followed by its numbers, joined by dots.
pub(crate) fn cursor_of_position(position: &[u64]) -> String {
    let numbers: Vec<String> = position.iter().map(ToString::to_string).collect();
    format!("t{}", numbers.join("."))
}

/// Parses a cursor that [`cursor_of_position`] has made.
pub(crate) fn position_of_cursor(cursor: &str) -> Result<Vec<u64>> {
    let numbers = cursor.strip_prefix('t').ok_or_else(cursor_error)?;
    numbers.split('.').map(|number| number.parse().map_err(|_| cursor_error())).collect()
}

/// Encodes an index key as a cursor.
pub(crate) fn cursor_of_key(key: &[u8]) -> String {
    format!("k{}", hex(key))
}

/// Decodes a cursor into its index key.
pub(crate) fn key_of_cursor(text: &str) -> Result<Vec<u8>> {
    let digits = text.strip_prefix('k').ok_or_else(cursor_error)?;
    if !digits.is_ascii() || !digits.len().is_multiple_of(2) {
        return Err(cursor_error());
    }

    let mut key = Vec::new();
    for offset in (0..digits.len()).step_by(2) {
        let pair = &digits[offset..offset + 2];
        key.push(u8::from_str_radix(pair, 16).map_err(|_| cursor_error())?);
    }
    Ok(key)
}
