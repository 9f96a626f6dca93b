//! The authenticated form of two kinds of document on an encrypted backend: its key files and its
//! pack head.
//!
//! A document is a line of JSON, followed by a line with its SHA-256. An unencrypted head has the
//! same form with a lower format number, so older releases refuse an encrypted backend. The
//! checksum distinguishes a damaged document from one whose HMAC was made with an unknown key.
//!
//! A document names the key that has signed it.

use cairnfs_base::types::{cid, hex};
use serde::{Deserialize, Serialize};

use super::age_keys::failure;
use super::epoch::{EpochKeys, Keys};
use crate::error::{BackendError, ErrorKind};

/// The format number that is written, and the highest one that can be read.
const FORMAT: u64 = 2;

/// Returns the first line of a document, if it matches the checksum in the second.
fn intact_line(document: &[u8]) -> Option<&str> {
    let (line, checksum) = std::str::from_utf8(document).ok()?.split_once('\n')?;
    (checksum.trim_end() == hex(&cid::sha256(line.as_bytes()))).then_some(line)
}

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
    /// Signs `body` and returns the document. `purpose` is covered by the HMAC, so that one kind of
    /// document cannot pass for another.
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
        let Some(line) = intact_line(bytes) else { return Ok(None) };
        let Ok(value) = serde_json::from_str::<serde_json::Value>(line) else { return Ok(None) };
        if value["format"].as_u64() > Some(FORMAT) {
            let text = "the backend has a newer encryption format: use a newer cairn";
            return Err(BackendError::new(ErrorKind::Unsupported, text));
        }
        Ok(serde_json::from_value(value).ok())
    }

    /// Returns whether the document was signed for `purpose`, by an epoch from `oldest_epoch` on.
    pub fn is_authentic(&self, keys: &Keys, purpose: &str, oldest_epoch: u32) -> bool {
        let tag = data_encoding::HEXLOWER.decode(self.mac.as_bytes()).unwrap_or_default();
        let key = keys.find(&self.key).filter(|key| key.number >= oldest_epoch);
        key.is_some_and(|key| key.verifies(purpose, self.body.as_bytes(), &tag))
    }
}
