//! Parses and generates age keys, and encrypts small documents with them.
//!
//! age is a file encryption format. A key is either *classic* (X25519) or post-quantum.
#![allow(deprecated, reason = "X25519 keys are the ones that Debian's `age` reads")]

use std::io::{Read, Write};
use std::sync::Arc;

use age::secrecy::ExposeSecret;
use data_encoding::BASE64;

use crate::error::{BackendError, ErrorKind};
use crate::layout::pack::encoded::age_payload::{Identity, Recipient};

/// log2 of the scrypt cost of a passphrase, as the `age` program uses it.
const WORK_FACTOR: u8 = 18;
/// The highest cost that is accepted, which bounds memory at 1 GiB.
const MAX_WORK_FACTOR: u8 = 20;

/// Wraps any error of the encryption layer.
pub(super) fn failure(error: impl std::fmt::Display) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("encryption: {error}"))
}

/// A private key with its public key.
pub(super) struct KeyPair {
    pub identity: Identity,
    pub recipient: Recipient,
    pub recipient_text: String,
}

impl KeyPair {
    /// Parses a classic or a post-quantum private key. Returns `None` for any other text.
    pub fn parse(text: &str) -> Option<Self> {
        if let Ok(identity) = text.parse::<age::x25519::Identity>() {
            let recipient = identity.to_public();
            return Some(Self {
                recipient_text: recipient.to_string(),
                identity: Arc::new(identity),
                recipient: Arc::new(recipient),
            });
        }

        let identity = text.parse::<age::pq::Identity>().ok()?;
        let recipient = identity.to_public();
        Some(Self {
            recipient_text: recipient.to_string(),
            identity: Arc::new(identity),
            recipient: Arc::new(recipient),
        })
    }
}

/// Returns a new X25519 private key as text.
pub(super) fn generate_classic() -> String {
    age::x25519::Identity::generate().to_string().expose_secret().to_owned()
}

/// Returns a new post-quantum private key as text.
pub(super) fn generate_post_quantum() -> String {
    age::pq::Identity::generate().to_string().expose_secret().to_owned()
}

/// Parses a classic or a post-quantum public key. Returns `None` for any other text.
pub(super) fn parse_recipient(text: &str) -> Option<Recipient> {
    if let Ok(recipient) = text.parse::<age::x25519::Recipient>() {
        return Some(Arc::new(recipient));
    }
    Some(Arc::new(text.parse::<age::pq::Recipient>().ok()?))
}

/// Encrypts `text` to `recipient`, and returns the age file in Base64.
pub(super) fn encrypt(recipient: &dyn age::Recipient, text: &str) -> Result<String, BackendError> {
    let encryptor = age::Encryptor::with_recipients(std::iter::once(recipient)).map_err(failure)?;
    let mut file = encryptor.wrap_output(Vec::new()).map_err(failure)?;
    file.write_all(text.as_bytes()).map_err(failure)?;
    Ok(BASE64.encode(&file.finish().map_err(failure)?))
}

pub(super) fn encrypt_with_passphrase(
    passphrase: &str,
    text: &str,
) -> Result<String, BackendError> {
    let mut recipient = age::scrypt::Recipient::new(passphrase.to_owned().into());
    recipient.set_work_factor(WORK_FACTOR);
    encrypt(&recipient, text)
}

/// Returns a reader of an age file's content, or `None` if no identity opens it.
pub(super) fn open<'f>(file: &'f [u8], identities: &[Identity]) -> Option<impl Read + use<'f>> {
    let identities = identities.iter().map(|identity| identity.as_ref() as &dyn age::Identity);
    age::Decryptor::new_buffered(file).and_then(|file| file.decrypt(identities)).ok()
}

/// Decrypts the result of [`encrypt`]. Returns `None` for a wrong key or a damaged file.
pub(super) fn decrypt(base64: &str, identities: &[Identity]) -> Option<String> {
    let file = BASE64.decode(base64.as_bytes()).ok()?;
    std::io::read_to_string(open(&file, identities)?).ok()
}

pub(super) fn decrypt_with_passphrase(base64: &str, passphrase: &str) -> Option<String> {
    let mut identity = age::scrypt::Identity::new(passphrase.to_owned().into());
    identity.set_max_work_factor(MAX_WORK_FACTOR);
    decrypt(base64, &[Arc::new(identity)])
}
