//! Sizes, durations and amounts in request bodies, as numbers or as text.

use std::fmt;

use cairnfs_base::types::ByteSize;
use cairnfs_base::types::input::duration::parse_seconds;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::error::{Problem, usage};

/// Rejects a number above the range of `int64`, which the `OpenAPI` document declares for integers.
pub(crate) fn within_int64(field: &str, number: u64) -> Result<u64, Problem> {
    if i64::try_from(number).is_err() {
        return Err(usage(format!("{field}: {number} is too large; the maximum is {}", i64::MAX)));
    }
    Ok(number)
}

/// An amount of money, as a number or as text.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected an amount such as 12.50")]
pub(crate) enum Amount {
    Number(f64),
    Text(String),
}

/// A whole number in the field's unit, or text with a unit, such as `90s`, `2h` or `1.5TiB`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged, expecting = "expected a whole number, or text such as \"90s\" or \"1.5TiB\"")]
pub(crate) enum Quantity {
    Number(u64),
    Text(String),
}

impl Quantity {
    /// Returns the value as a size in bytes. `field` names it in the error.
    pub fn bytes(&self, field: &str) -> Result<u64, Problem> {
        let size = self.to_string().parse::<ByteSize>();
        let ByteSize(bytes) = size.map_err(|error| usage(format!("{field}: {error}")))?;
        within_int64(field, bytes)
    }

    /// Returns the value as a duration in seconds. `field` names it in the error.
    pub fn seconds(&self, field: &str) -> Result<u64, Problem> {
        let duration =
            parse_seconds(&self.to_string()).map_err(|error| usage(format!("{field}: {error}")))?;
        if duration.subsec_nanos() > 0 {
            return Err(usage(format!("{field}: `{self}` is not a whole number of seconds")));
        }
        within_int64(field, duration.as_secs())
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Text(text) => text.fmt(f),
        }
    }
}
