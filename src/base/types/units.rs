//! Quantities with units, and their text forms.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::input::size::{SizeError, size_in_bytes};

/// A POSIX timestamp: seconds since the Unix epoch, possibly negative, plus a forward offset of
/// `0..1_000_000_000` nanoseconds.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub struct Timestamp {
    /// Seconds since the epoch.
    pub seconds: i64,
    /// Nanoseconds after `seconds`, from 0 to 999,999,999.
    pub nanoseconds: u32,
}

impl Timestamp {
    /// Converts from a `SystemTime`.
    #[must_use]
    pub fn from_system(time: SystemTime) -> Self {
        match time.duration_since(UNIX_EPOCH) {
            Ok(after) => Self {
                seconds: i64::try_from(after.as_secs()).unwrap_or(i64::MAX),
                nanoseconds: after.subsec_nanos(),
            },
            Err(before) => {
                let before = before.duration();
                let whole = i64::try_from(before.as_secs()).unwrap_or(i64::MAX);
                match before.subsec_nanos() {
                    0 => Self { seconds: -whole, nanoseconds: 0 },
                    n => Self { seconds: -whole - 1, nanoseconds: 1_000_000_000 - n },
                }
            }
        }
    }

    /// Converts to a `SystemTime`, which is lossless because both use 64-bit seconds.
    #[must_use]
    pub fn to_system(self) -> SystemTime {
        let nanos = Duration::from_nanos(u64::from(self.nanoseconds));
        if self.seconds >= 0 {
            UNIX_EPOCH + Duration::from_secs(self.seconds.unsigned_abs()) + nanos
        } else {
            UNIX_EPOCH - Duration::from_secs(self.seconds.unsigned_abs()) + nanos
        }
    }

    /// Returns nanoseconds since the epoch, saturating on overflow. Used for ages and in Parquet.
    #[must_use]
    pub fn as_nanos(self) -> i64 {
        self.seconds.saturating_mul(1_000_000_000).saturating_add(i64::from(self.nanoseconds))
    }

    /// The inverse of [`Timestamp::as_nanos`].
    #[must_use]
    pub fn from_nanos(nanos: i64) -> Self {
        Self {
            seconds: nanos.div_euclid(1_000_000_000),
            nanoseconds: u32::try_from(nanos.rem_euclid(1_000_000_000)).unwrap_or(0),
        }
    }
}

/// A byte count that is parsed and displayed in human-readable form: `4096`, `1.5 GiB`, `10GB`.
/// `KiB`, `MiB` and so on are powers of 1024; `KB`, `MB` and so on are powers of 1000.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "SizeText", into = "u64")]
pub struct ByteSize(pub u64);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a number of bytes, or a size such as \"1.5GiB\"")]
enum SizeText {
    Number(u64),
    Text(String),
}

/// The error for text that does not parse as a [`ByteSize`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidByteSize(pub String);

impl fmt::Display for InvalidByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = size_in_bytes(&self.0).err().unwrap_or(SizeError::Syntax);
        write!(f, "`{}` is not a size: {cause}", self.0)
    }
}

impl std::error::Error for InvalidByteSize {}

impl TryFrom<SizeText> for ByteSize {
    type Error = InvalidByteSize;

    fn try_from(text: SizeText) -> Result<Self, Self::Error> {
        match text {
            SizeText::Number(bytes) => Ok(Self(bytes)),
            SizeText::Text(text) => text.parse(),
        }
    }
}

impl From<ByteSize> for u64 {
    fn from(size: ByteSize) -> Self {
        size.0
    }
}

impl FromStr for ByteSize {
    type Err = InvalidByteSize;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        size_in_bytes(text).map(Self).map_err(|_| InvalidByteSize(text.to_owned()))
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];

        if self.0 < 1024 {
            return write!(f, "{} B", self.0);
        }

        #[expect(clippy::cast_precision_loss, reason = "printed with one decimal")]
        let mut value = self.0 as f64 / 1024.0;
        let mut unit = 0;
        while value >= 1024.0 && unit + 1 < UNITS.len() {
            value /= 1024.0;
            unit += 1;
        }
        write!(f, "{value:.1} {}", UNITS[unit])
    }
}
