//! The authenticated form of the pack head and the key files.
//!
//! It is a line of JSON and that line's SHA-256, like a plain head with a newer format, so older
//! releases refuse the backend. The checksum tells damage from a key that is not known yet.

use serde::{Deserialize, Serialize};

use super::age_keys::failure;
use super::epoch::{EpochKeys, Keys};
use crate::backends::error::{BackendError, ErrorKind};
use crate::types::{cid, hex};

const FORMAT: u64 = 2;

/// A JSON `body` with its HMAC, and the ID of the key that made the HMAC.
#[derive(Serialize, Deserialize)]
pub(super) struct Signed {
    format: u64,
    encrypted: bool,
    pub key: String,
    mac: String,
    pub body: String,
}

impl Signed {
    pub fn encode(
        key: &EpochKeys,
        purpose: &str,
        body: &impl Serialize,
    ) -> Result<Vec<u8>, BackendError> {
        let body = serde_json::to_string(body).map_err(failure)?;
        let mac = hex(key.mac(purpose, body.as_bytes()).as_ref());
        let signed = Self { format: FORMAT, encrypted: true, key: key.id.clone(), mac, body };
        let line = serde_json::to_string(&signed).map_err(failure)?;
        Ok(format!("{line}\n{}\n", hex(&cid::sha256(line.as_bytes()))).into_bytes())
    }

    /// Parses a document without verifying it. Returns `None` if it is damaged or not signed.
    pub fn decode(bytes: &[u8]) -> Result<Option<Self>, BackendError> {
        let lines = std::str::from_utf8(bytes).ok().and_then(|text| text.split_once('\n'));
        let intact =
            lines.filter(|(line, sum)| sum.trim_end() == hex(&cid::sha256(line.as_bytes())));
        let value =
            intact.and_then(|(line, _)| serde_json::from_str::<serde_json::Value>(line).ok());
        let Some(value) = value else { return Ok(None) };
        if value["format"].as_u64() > Some(FORMAT) {
            let text = "the backend has a newer encryption format: use a newer cairn";
            return Err(BackendError::new(ErrorKind::Unsupported, text));
        }
        Ok(serde_json::from_value(value).ok())
    }

    /// Returns whether the document was signed for `purpose`, by an epoch from `oldest` on.
    pub fn is_authentic(&self, keys: &Keys, purpose: &str, oldest: u32) -> bool {
        let tag = data_encoding::HEXLOWER.decode(self.mac.as_bytes()).unwrap_or_default();
        let key = keys.find(&self.key).filter(|key| key.number >= oldest);
        key.is_some_and(|key| key.verifies(purpose, self.body.as_bytes(), &tag))
    }
}
