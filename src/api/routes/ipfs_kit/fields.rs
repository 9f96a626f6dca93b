//! Fields that several IPFS Kit requests have in common.

use cairnfs_base::types::printable;

use crate::api::error::{Problem, usage};

const BYTES_PER_GB: f64 = 1e9;
/// The largest accepted size. It fits the signed integers of `cairn.toml`.
const MAX_GB: f64 = 1e9;

/// Checks the `action` field, with which IPFS Kit clients repeat what the route does.
pub(crate) fn check_action(action: Option<&str>, accepted: &[&str]) -> Result<(), Problem> {
    match action {
        Some(action) if !accepted.contains(&action) => Err(usage(format!(
            "action `{}` does not match this route; use {}, or omit it",
            printable(action),
            accepted.join(" or ")
        ))),
        _ => Ok(()),
    }
}

/// Converts gigabytes to bytes. `field` names the value in the error.
#[expect(clippy::cast_sign_loss, reason = "the value is checked to be positive")]
pub(crate) fn bytes_of_gb(field: &str, gb: f64) -> Result<u64, Problem> {
    let bytes = (gb * BYTES_PER_GB).round();
    if bytes < 1.0 || gb > MAX_GB {
        return Err(usage(format!("{field} must be greater than 0 and at most {MAX_GB}")));
    }
    Ok(bytes as u64)
}

#[expect(clippy::cast_precision_loss, reason = "IPFS Kit represents sizes as floats")]
pub(crate) fn gb_of_bytes(bytes: u64) -> f64 {
    bytes as f64 / BYTES_PER_GB
}
