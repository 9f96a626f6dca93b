//! Encodes and decodes the pagination cursors of pin and queue listings.

use crate::types::error::{Error, Result, usage};
use crate::types::hex;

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
    let digits = text.strip_prefix('k').filter(|hex| hex.is_ascii() && hex.len().is_multiple_of(2));
    let digits = digits.ok_or_else(cursor_error)?;
    let byte = |offset: usize| u8::from_str_radix(digits.get(offset..offset + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    bytes.ok_or_else(cursor_error)
}
