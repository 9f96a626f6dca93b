//! The parsed keys of an epoch, and the keys that are derived from them.
//!
//! Each epoch has its own keys, so a rotation protects new data from the holders of older keys.

use std::sync::Arc;

use ring::{aead, hmac};

use super::age_keys::{KeyPair, failure};
use super::keyring::{Epoch, Keyring};
use crate::error::BackendError;
use crate::layout::pack::encoded::age_payload::{Identity, Recipient};

/// The keys of one epoch, ready for use.
pub(super) struct EpochKeys {
    pub number: u32,
    pub id: String,
    classic: KeyPair,
    post_quantum: KeyPair,
    /// The HMAC key, from which `names` is derived too.
    secret: hmac::Key,
    /// Encrypts the values of names, which are a backend's small mutable pointers to CIDs.
    pub names: aead::LessSafeKey,
}

fn mac(key: &hmac::Key, purpose: &str, data: &[u8]) -> hmac::Tag {
    let mut context = hmac::Context::with_key(key);
    for part in [purpose.as_bytes(), b"\0", data] {
        context.update(part);
    }
    context.sign()
}

impl EpochKeys {
    fn new(epoch: &Epoch) -> Result<Self, BackendError> {
        let damaged = || failure(format!("epoch {} of the keyring is damaged", epoch.number));
        let secret = hmac::Key::new(hmac::HMAC_SHA256, epoch.secret.as_bytes());
        let name_key_bytes = mac(&secret, "name key", b"");
        let name_key = aead::UnboundKey::new(&aead::CHACHA20_POLY1305, name_key_bytes.as_ref());
        Ok(Self {
            number: epoch.number,
            id: epoch.id.clone(),
            classic: KeyPair::parse(&epoch.classic).ok_or_else(damaged)?,
            post_quantum: KeyPair::parse(&epoch.post_quantum).ok_or_else(damaged)?,
            secret,
            names: aead::LessSafeKey::new(name_key.map_err(|_| damaged())?),
        })
    }

    /// Returns the HMAC of `data`. `purpose` has no NUL, and keeps the uses of the key apart.
    pub fn mac(&self, purpose: &str, data: &[u8]) -> hmac::Tag {
        mac(&self.secret, purpose, data)
    }

    /// Returns whether `tag` is the result of [`Self::mac`] for `purpose` and `data`.
    pub fn verifies(&self, purpose: &str, data: &[u8], tag: &[u8]) -> bool {
        subtle::ConstantTimeEq::ct_eq(self.mac(purpose, data).as_ref(), tag).into()
    }

    /// Returns the public key to encrypt to: the post-quantum one, or else the classic one.
    pub fn recipient(&self, post_quantum: bool) -> Recipient {
        let pair = if post_quantum { &self.post_quantum } else { &self.classic };
        pair.recipient.clone()
    }

    /// Returns both private keys, since data may be encrypted to either public key.
    pub fn identities(&self) -> Vec<Identity> {
        vec![self.classic.identity.clone(), self.post_quantum.identity.clone()]
    }
}

/// A keyring with the parsed keys of its epochs.
pub(super) struct Keys {
    pub keyring: Keyring,
    pub newest: Arc<EpochKeys>,
    pub epochs: Vec<Arc<EpochKeys>>,
}

impl Keys {
    /// Parses the keys of every epoch. Fails if one is damaged, or if there is no epoch.
    pub fn new(keyring: Keyring) -> Result<Self, BackendError> {
        let mut epochs = Vec::new();
        for epoch in &keyring.epochs {
            epochs.push(Arc::new(EpochKeys::new(epoch)?));
        }

        let newest = epochs.last().cloned().ok_or_else(|| failure("the keyring has no epoch"))?;
        Ok(Self { keyring, newest, epochs })
    }

    pub fn find(&self, id: &str) -> Option<&Arc<EpochKeys>> {
        self.epochs.iter().find(|epoch| epoch.id == id)
    }
}
