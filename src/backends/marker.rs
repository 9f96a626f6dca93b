//! The marker file `cairn-backend.json`, which identifies an initialised backend.
//!
//! It distinguishes the backend from the empty mountpoint of an unplugged disk, from an empty
//! prefix, and from a different backend at the same address.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::error::{BackendError, ErrorKind};
use crate::types::Timestamp;

/// File or object name of the marker.
pub(crate) const MARKER: &str = "cairn-backend.json";
/// Version of the backend's storage layout.
const FORMAT: u32 = 1;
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
}

impl Marker {
    /// Creates the marker for a new backend, with a random ID.
    pub fn new() -> Self {
        let created = Timestamp::from_system(std::time::SystemTime::now()).seconds;
        Self { format: FORMAT, id: Uuid::new_v4(), created }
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

    /// Parses the marker of the backend at `place`. Callers need to read at most [`MARKER_MAX`] + 1
    /// bytes.
    ///
    /// # Errors
    /// `Invalid` if the marker is damaged; `Unsupported` if a newer version of Cairn wrote it.
    pub fn decode(bytes: &[u8], place: &str) -> Result<Self, BackendError> {
        let damaged = |what: String| {
            let message = format!(
                "{MARKER} in {place} is damaged ({what}): if the rest is sound, remove it and \
                 run `cairn backend add URL`"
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
        if format > u64::from(FORMAT) {
            let message = format!(
                "{place} has format {format}, but this version supports up to {FORMAT}: use a \
                 newer cairn"
            );
            return Err(BackendError::new(ErrorKind::Unsupported, message));
        }
        serde_json::from_value(value).map_err(|error| damaged(error.to_string()))
    }
}

/// The source of the error for an address without a marker. It has the problem and what to check.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoMarker(String);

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
            ("{\"format\":2,\"place\":7}", ErrorKind::Unsupported, "newer cairn"),
        ] {
            let error = refused(text);
            assert_eq!(error.kind, kind, "{error}");
            assert!(error.message.contains(hint) && error.message.contains("here"), "{error}");
        }
    }
}
