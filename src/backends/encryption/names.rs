//! Encrypts the CIDs that names point to, and binds each to its name.
//!
//! The value of a name must be a CID. The encrypted value is therefore an *identity CID*, which
//! contains its data in place of a hash. That data is a nonce and a ChaCha20-Poly1305 ciphertext,
//! so reading it takes no further request.
//!
//! The nonce is an HMAC of the name and the target. A recovery script that cannot decrypt can thus
//! still find the target, by computing that HMAC for each stored block.
//!
//! Values from retired epochs are rejected.

use cairnfs_base::types::{Cid, cid};
use multihash::Multihash;
use ring::aead::{Aad, NONCE_LEN, Nonce};

use super::epoch::{EpochKeys, Keys};
use super::session::PLAINTEXT_EPOCH;
use crate::error::{BackendError, ErrorKind};

/// Returns the value to store for `name`, which points to `target`.
pub(super) fn encrypt(key: &EpochKeys, name: &str, target: &Cid) -> Result<Cid, BackendError> {
    let too_long = || {
        BackendError::new(ErrorKind::Invalid, format!("{target} is too long for an encrypted name"))
    };

    let mut data = target.to_bytes();
    let mac = key.mac(&format!("name {name}"), &data);
    let mut nonce = [0; NONCE_LEN];
    nonce.copy_from_slice(&mac.as_ref()[..NONCE_LEN]);

    key.names
        .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut data)
        .map_err(|_| too_long())?;

    let inline = Multihash::wrap(cid::IDENTITY, &[&nonce[..], &data].concat());
    Ok(Cid::new_v1(cid::RAW, inline.map_err(|_| too_long())?))
}

/// The decrypted value of a name.
pub(super) struct DecryptedName<'k> {
    /// The CID that the name points to.
    pub target: Cid,
    /// The ID of the key that encrypted the value. Empty for plaintext.
    pub key_id: &'k str,
}

/// Decrypts the value of a name. Returns `None` unless the value is authentic, and from
/// `oldest_epoch` or later.
pub(super) fn decrypt<'k>(
    keys: &'k Keys,
    oldest_epoch: u32,
    name: &str,
    value: &Cid,
) -> Option<DecryptedName<'k>> {
    if value.hash().code() != cid::IDENTITY {
        // The value is not encrypted, which is valid only while the backend is being converted.
        if oldest_epoch != PLAINTEXT_EPOCH {
            return None;
        }
        return Some(DecryptedName { target: *value, key_id: "" });
    }

    let (nonce, ciphertext) = value.hash().digest().split_first_chunk::<NONCE_LEN>()?;
    // The value does not identify its key, so try each accepted one, newest first.
    let mut accepted_keys = keys.epochs.iter().rev().filter(|key| key.number >= oldest_epoch);
    accepted_keys.find_map(|key| {
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut data = ciphertext.to_vec();
        let target = key.names.open_in_place(nonce, Aad::from(name), &mut data).ok()?;
        Some(DecryptedName { target: Cid::try_from(&*target).ok()?, key_id: &key.id })
    })
}
