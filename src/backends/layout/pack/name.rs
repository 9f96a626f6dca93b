//! Pack names, which sort by creation time.

use ::cid::multibase::Base;

use super::format::PackFormat;
use crate::types::{Timestamp, cid};

/// Assumed maximum clock skew between writers, in seconds. It bounds how far back a new pack's name
/// can sort.
const CLOCK_SKEW_S: i64 = 3600;

/// Width of the timestamp in a pack name, which counts milliseconds since the Unix epoch.
const DIGITS: usize = 15;

pub(super) fn now() -> Timestamp {
    Timestamp::from_system(std::time::SystemTime::now())
}

/// Returns `<ms>-<digest>.<format>`, which sorts by creation time.
pub(super) fn pack_name(form: PackFormat, at: Timestamp, bytes: &[u8]) -> String {
    let ms = at.seconds.max(0) * 1000 + i64::from(at.nanoseconds / 1_000_000);
    let digest = Base::Base32Lower.encode(cid::sha256(bytes));
    format!("{ms:0DIGITS$}-{digest}.{}", form.name())
}

/// Returns whether `name` has the form that [`pack_name`] produces.
pub(crate) fn is_pack(name: &str) -> bool {
    let ended = name.rsplit_once('.').filter(|(_, end)| PackFormat::named(end).is_some());
    let parts = ended.and_then(|(rest, _)| rest.split_once('-'));
    parts.is_some_and(|(ms, digest)| {
        ms.len() == DIGITS
            && ms.bytes().all(|b| b.is_ascii_digit())
            && digest.len() == 52
            && digest.bytes().all(|b| b.is_ascii_lowercase() || (b'2'..=b'7').contains(&b))
    })
}

/// Returns a listing cursor [`CLOCK_SKEW_S`] before `name`, to include packs from writers with
/// slower clocks.
pub(super) fn before(name: &str) -> String {
    let ms: i64 = name.get(..DIGITS).and_then(|ms| ms.parse().ok()).unwrap_or(0);
    format!("{:0DIGITS$}", (ms - CLOCK_SKEW_S * 1000).max(0))
}
