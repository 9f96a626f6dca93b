//! The marker file `cairn-backend.json`, which identifies an initialised backend.
//!
//! It distinguishes the backend from the empty mountpoint of an unplugged disk, from an empty
//! prefix, and from a different backend at the same address. Nothing can be read without it, so it
//! has a checksum and a second copy.

use cairnfs_base::types::{Timestamp, cid, hex};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::error::{BackendError, ErrorKind};

/// File or object name of the marker.
pub const MARKER: &str = "cairn-backend.json";
/// The name of its second copy, which is read only if the first is missing or damaged.
pub(crate) const SECOND_MARKER: &str = "cairn-backend-2.json";
/// The version of the storage layout with which a backend is created.
pub(crate) const FIRST_FORMAT: u32 = 1;
/// The version of a backend that may have packs in subfolders. A release that would not find those
/// refuses it.
pub(crate) const SUBFOLDER_FORMAT: u32 = 2;
const NEWEST_FORMAT: u32 = SUBFOLDER_FORMAT;
/// The number of bytes of the SHA-256 digest that form the checksum.
const CHECKSUM_BYTES: usize = 8;
/// Size limit in bytes. A real marker has about 120 bytes.
pub(super) const MARKER_MAX: usize = 64 * 1024;

/// Contents of the marker, stored as one line of JSON. Unknown fields are ignored; a newer format
/// version is rejected.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Marker {
    format: u32,
    pub id: Uuid,
    /// Creation time in seconds since the Unix epoch.
    #[serde(default)]
    created: i64,
    /// Covers the format and the ID. A marker that an early release wrote has none.
    #[serde(default)]
    checksum: Option<String>,
}

/// The result of reading one copy of the marker, which is `None` if it does not exist.
pub(super) type MarkerCopy = Result<Option<Marker>, BackendError>;

fn checksum_of(format: u32, id: Uuid) -> String {
    hex(&cid::sha256(format!("{format} {id}").as_bytes())[..CHECKSUM_BYTES])
}

/// Returns whether a copy is known to be missing or damaged. A failed request proves neither.
pub(super) fn is_lost(copy: &MarkerCopy) -> bool {
    match copy {
        Ok(marker) => marker.is_none(),
        Err(error) => matches!(error.kind, ErrorKind::Invalid | ErrorKind::Corrupt),
    }
}

/// Returns the first copy, unless it is lost and the second is not.
pub(super) fn either(first: MarkerCopy, second: MarkerCopy) -> MarkerCopy {
    if is_lost(&first) && !is_lost(&second) { second } else { first }
}

/// The writes that give a backend two intact markers.
pub(super) struct MarkerRepair {
    /// The copies to write, in an order that keeps one of them intact at any time.
    pub names: Vec<&'static str>,
    pub text: Vec<u8>,
}

impl MarkerRepair {
    /// Plans to rewrite each copy that is lost, has another ID or lacks a checksum. The same goes
    /// for a format below `min_format`, or below that of the other copy.
    ///
    /// Fails unless the copies identify the backend `id`, since another disk may be at `location`.
    pub fn plan(
        id: Uuid,
        min_format: u32,
        location: &str,
        first: MarkerCopy,
        second: MarkerCopy,
    ) -> Result<Self, BackendError> {
        let first = if is_lost(&first) { None } else { first? };
        let second = if is_lost(&second) { None } else { second? };
        let own_copies = first.iter().chain(&second).filter(|copy| copy.id == id);
        let format = own_copies.map(|copy| copy.format).fold(min_format, u32::max);

        let mut names = Vec::new();
        for (name, copy) in [(SECOND_MARKER, &second), (MARKER, &first)] {
            let is_intact = copy.as_ref().is_some_and(|copy| {
                copy.id == id && copy.format == format && copy.checksum.is_some()
            });
            if !is_intact {
                names.push(name);
            }
        }

        let Some(marker) = first.or(second).filter(|marker| marker.id == id) else {
            let message = format!("{location} has lost its {MARKER}, or is another backend now");
            return Err(BackendError::new(ErrorKind::Unavailable, message));
        };
        let marker = Marker { format, checksum: Some(checksum_of(format, id)), ..marker };
        Ok(Self { names, text: marker.encode()? })
    }
}

impl Marker {
    /// Creates the marker for a new backend, with a random ID.
    pub fn new() -> Self {
        let created = Timestamp::from_system(std::time::SystemTime::now()).seconds;
        let id = Uuid::new_v4();
        Self { format: FIRST_FORMAT, id, created, checksum: Some(checksum_of(FIRST_FORMAT, id)) }
    }

    /// Serialises the marker.
    ///
    /// # Errors
    /// Does not fail in practice, since every field is representable in JSON.
    pub fn encode(&self) -> Result<Vec<u8>, BackendError> {
        let mut text = serde_json::to_vec(self)
            .map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
        text.push(b'\n');
        Ok(text)
    }

    /// Parses the marker of the backend at `location`. Callers need to read at most
    /// [`MARKER_MAX`] + 1 bytes.
    ///
    /// # Errors
    /// `Invalid` if the marker is damaged; `Unsupported` if a newer version of Cairn wrote it.
    pub fn decode(bytes: &[u8], location: &str) -> Result<Self, BackendError> {
        let damaged = |problem: String| {
            let message = format!(
                "{MARKER} in {location} is damaged ({problem}): if the rest is sound, remove it \
                 and {SECOND_MARKER}, and run `cairn backend add URL`"
            );
            BackendError::new(ErrorKind::Invalid, message)
        };
        if bytes.len() > MARKER_MAX {
            return Err(damaged(format!("more than {MARKER_MAX} bytes")));
        }

        // Check the version first, because a newer marker may have different fields.
        let value: serde_json::Value =
            serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;
        let format = value.get("format").and_then(serde_json::Value::as_u64).unwrap_or(0);
        let marker = serde_json::from_value::<Self>(value);
        let verified_format = marker.as_ref().ok().and_then(|parsed| {
            (FIRST_FORMAT..=NEWEST_FORMAT)
                .find(|known| parsed.checksum == Some(checksum_of(*known, parsed.id)))
        });
        // The checksum covers the format. If it matches one that this release knows, a higher number
        // in the file is damage, and not the work of a newer release.
        if format > u64::from(NEWEST_FORMAT) && verified_format.is_none() {
            let message = format!(
                "{location} has format {format}, but this version supports up to {NEWEST_FORMAT}: \
                 use a newer cairn"
            );
            return Err(BackendError::new(ErrorKind::Unsupported, message));
        }

        let marker = marker.map_err(|error| damaged(error.to_string()))?;
        if marker.checksum.is_some() && verified_format != Some(marker.format) {
            return Err(damaged("it fails its checksum".to_owned()));
        }
        Ok(marker)
    }
}

/// The source of the error for an address without a marker. It has the problem and what to check.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoMarker(String);

/// Returns the error for an address without a marker. `check` says what the user should look at.
pub(super) fn no_marker(location: &str, check: &str) -> BackendError {
    let cause = NoMarker(format!("{location} has no {MARKER}: {check}"));
    let message = format!("{cause}, or create a new backend there with `cairn backend add URL`");
    BackendError::new(ErrorKind::Unavailable, message).caused_by(cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(text: &str) -> BackendError {
        Marker::decode(text.as_bytes(), "here").unwrap_err()
    }

    fn read(text: &[u8]) -> MarkerCopy {
        Marker::decode(text, "here").map(Some)
    }

    #[test]
    fn no_flipped_bit_changes_the_identity() {
        let marker = Marker::new();
        let text = marker.encode().unwrap();
        for bit in 0..text.len() * 8 {
            let mut flipped = text.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(either(read(&flipped), read(&text)).unwrap().unwrap().id, marker.id);
        }
    }

    #[test]
    fn repair_writes_only_to_the_same_backend() {
        let marker = Marker::new();
        let text = marker.encode().unwrap();
        let plan = |first, second| {
            MarkerRepair::plan(marker.id, FIRST_FORMAT, "here", first, second)
                .ok()
                .map(|repair| repair.names)
        };
        let released = format!("{{\"format\":1,\"id\":\"{}\"}}", marker.id);
        let timeout = Err(BackendError::new(ErrorKind::Timeout, "no response"));

        assert_eq!(plan(read(&text), read(&text)), Some(vec![]));
        assert_eq!(plan(read(b"damaged"), read(&text)), Some(vec![MARKER]));
        assert_eq!(plan(read(released.as_bytes()), Ok(None)), Some(vec![SECOND_MARKER, MARKER]));
        assert_eq!(plan(Ok(Some(Marker::new())), read(&text)), None);
        assert_eq!(plan(Ok(None), Ok(None)), None);
        assert_eq!(plan(timeout, read(&text)), None);
    }

    #[test]
    fn raised_format_reaches_both_copies_and_stays() {
        let marker = Marker::new();
        let old = marker.encode().unwrap();
        let plan = |format, first: &[u8], second: &[u8]| {
            MarkerRepair::plan(marker.id, format, "here", read(first), read(second)).unwrap()
        };

        let raised = plan(SUBFOLDER_FORMAT, &old, &old);
        assert_eq!(raised.names, [SECOND_MARKER, MARKER]);
        assert_eq!(read(&raised.text).unwrap().unwrap().format, SUBFOLDER_FORMAT);

        for first in [&old[..], b"damaged"] {
            let repair = plan(FIRST_FORMAT, first, &raised.text);
            assert_eq!((repair.names, &repair.text), (vec![MARKER], &raised.text));
        }
    }

    #[test]
    fn a_marker_is_read_back_and_what_is_none_says_what_to_do() {
        let marker = Marker::new();
        let text = marker.encode().unwrap();
        assert_eq!(Marker::decode(&text, "here").unwrap().id, marker.id);

        let id = Uuid::nil();
        let later = format!("{{\"format\":1,\"id\":\"{id}\",\"colour\":\"red\"}}");
        assert_eq!(Marker::decode(later.as_bytes(), "here").unwrap().id, id);

        for (text, kind, hint) in [
            ("", ErrorKind::Invalid, "remove it"),
            ("{\"format\":1}", ErrorKind::Invalid, "`id`"),
            (&" ".repeat(MARKER_MAX + 1), ErrorKind::Invalid, "65536 bytes"),
            ("{\"format\":3,\"place\":7}", ErrorKind::Unsupported, "newer cairn"),
        ] {
            let error = refused(text);
            assert_eq!(error.kind, kind, "{error}");
            assert!(error.message.contains(hint) && error.message.contains("here"), "{error}");
        }
    }
}
