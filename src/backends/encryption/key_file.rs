//! The key files of a backend: two copies of the keyring, encrypted once for each slot.
//!
//! They let a machine that has only the backend and one credential recover all keys.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::age_keys::{self, KeyPair, failure};
use super::credential::Credential;
use super::epoch::Keys;
use super::keyring::{Keyring, SlotSecret};
use super::passphrase::Passphrase;
use super::signed::Signed;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::PackStore;
use crate::layout::pack::encoded::age_payload::Identity;

/// The names of the two copies. With only one, a damaged or half-written file would make the whole
/// backend unreadable.
const NAMES: [&str; 2] = ["keys-1.json", "keys-2.json"];
/// Keeps the HMACs of key files apart from other uses of the same key.
const PURPOSE: &str = "key file";
const MAX_FILE_BYTES: u64 = 4 << 20;
/// Maximum number of passphrase slots that are tried. Each takes about a second, and a file that is
/// not authenticated yet could have any number.
const MAX_PASSPHRASE_ATTEMPTS: usize = 32;

/// The keyring, encrypted to one slot's public key. A passphrase slot also has its private key,
/// encrypted with the passphrase.
#[derive(Serialize, Deserialize)]
struct StoredSlot {
    identity: Option<String>,
    keyring: String,
}

/// The signed content of a key file.
#[derive(Serialize, Deserialize)]
pub(super) struct Body {
    /// The number of this copy. It makes the copies differ, so that they share no block on IPFS.
    copy: usize,
    /// The ID of the keyring.
    pub keyring: Uuid,
    /// The keyring's revision, which grows with each change.
    pub revision: u64,
    /// Data of earlier epochs is no longer accepted from this backend.
    pub oldest_epoch: u32,
    slots: Vec<StoredSlot>,
    /// The keyring, encrypted to its own newest epoch. Machines that have that epoch learn of new
    /// slots from it.
    current: String,
}

/// A decrypted keyring, and the secret of the slot that opened it.
struct Unlocked {
    keyring: Keyring,
    secret: SlotSecret,
}

/// A key file with a valid checksum. It has not been authenticated.
pub(super) struct KeyFile {
    signed: Signed,
    pub body: Body,
}

impl KeyFile {
    pub fn parse(signed: Signed) -> Option<Self> {
        serde_json::from_str(&signed.body).ok().map(|body| Self { signed, body })
    }

    /// Returns the ID of the keyring's newest key.
    pub fn key(&self) -> &str {
        &self.signed.key
    }

    pub fn is_authentic(&self, keys: &Keys, oldest_epoch: u32) -> bool {
        self.signed.is_authentic(keys, PURPOSE, oldest_epoch)
    }

    /// Returns the keyring, if one of `identities` decrypts it.
    pub fn open(&self, identities: &[Identity]) -> Option<Keyring> {
        let slots = self.body.slots.iter().map(|slot| &slot.keyring);
        let mut encrypted_keyrings = slots.chain([&self.body.current]);
        encrypted_keyrings
            .find_map(|keyring| Keyring::decode(&age_keys::decrypt(keyring, identities)?).ok())
    }

    /// Opens the keyring with a slot's private key, given as text.
    fn unlock(&self, identity: &str) -> Option<Unlocked> {
        let keyring = self.open(&[KeyPair::parse(identity)?.identity])?;
        Some(Unlocked { keyring, secret: SlotSecret::derive(identity)? })
    }
}

/// Reads one copy of the key file. Returns `None` if it is missing or damaged.
async fn read_copy(store: &dyn PackStore, name: &str) -> Result<Option<Signed>> {
    let len = store.length(name).await?.filter(|len| (1..=MAX_FILE_BYTES).contains(len));
    let Some(len) = len else { return Ok(None) };
    match store.read(name, Some(0..len)).await {
        Ok(Some(bytes)) => Signed::decode(&bytes),
        Err(error) if error.kind != ErrorKind::Corrupt => Err(error),
        Ok(None) | Err(_) => Ok(None),
    }
}

/// The intact key files of one backend, newest first.
#[derive(Default)]
pub struct KeyFiles(pub(super) Vec<KeyFile>);

impl KeyFiles {
    pub(super) const COPIES: usize = NAMES.len();

    pub(super) async fn read(store: &dyn PackStore) -> Result<Self> {
        let [first_name, second_name] = NAMES;
        let (first, second) =
            tokio::try_join!(read_copy(store, first_name), read_copy(store, second_name))?;
        let mut files: Vec<_> =
            first.into_iter().chain(second).filter_map(KeyFile::parse).collect();
        files.sort_by_key(|file| std::cmp::Reverse(file.body.revision));
        Ok(Self(files))
    }

    /// Replaces the copies. Each is read back before the next is written, so that a failure can
    /// damage only one of them.
    pub(super) async fn write(
        store: &dyn PackStore,
        keys: &Keys,
        oldest_epoch: u32,
        post_quantum: bool,
    ) -> Result<()> {
        let keyring = &keys.keyring;
        let keyring_json = keyring.encode()?;
        let mut slots = Vec::new();
        for slot in &keyring.slots {
            let recipient = age_keys::parse_recipient(&slot.recipient);
            let recipient = recipient.ok_or_else(|| failure("a slot's key is damaged"))?;
            let encrypted = age_keys::encrypt(recipient.as_ref(), &keyring_json)?;
            slots.push(StoredSlot { identity: slot.identity.clone(), keyring: encrypted });
        }

        let current =
            age_keys::encrypt(keys.newest.recipient(post_quantum).as_ref(), &keyring_json)?;
        let id = keyring.id;
        let revision = keyring.revision;
        let mut body = Body { copy: 0, keyring: id, revision, oldest_epoch, slots, current };
        for name in NAMES {
            body.copy += 1;
            let bytes = bytes::Bytes::from(Signed::encode(&keys.newest, PURPOSE, &body)?);
            if bytes.len() as u64 > MAX_FILE_BYTES {
                return Err(failure("the key file would exceed 4 MiB; remove a slot"));
            }

            store.put(name, bytes.clone()).await?;
            if store.read(name, None).await? != Some(bytes) {
                let text = format!("{name} in {} differs after it was written", store.location());
                return Err(BackendError::new(ErrorKind::Other, text));
            }
        }

        Ok(())
    }

    /// Returns whether no copy is missing or damaged.
    pub fn is_complete(&self) -> bool {
        self.0.len() == Self::COPIES
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether `keyring` has every key that the backend may use.
    pub fn are_known_to(&self, keyring: &Keyring) -> bool {
        self.0.iter().all(|file| keyring.epochs.iter().any(|epoch| epoch.id == file.key()))
    }

    /// Returns the newest keyring that the credential opens, and the secret of the key that did.
    pub fn unlock(&self, credential: &Credential) -> Result<(Keyring, SlotSecret)> {
        let (unlocked, problem) = match credential {
            Credential::Identities(texts) => {
                let unlock_file =
                    |file: &KeyFile| texts.iter().find_map(|text| file.unlock(text.expose()));
                (self.0.iter().find_map(unlock_file), "the key opens no slot")
            }
            Credential::Passphrase(passphrase) => {
                (self.unlock_with_passphrase(passphrase), "the passphrase is wrong")
            }
        };

        let Some(Unlocked { keyring, secret }) = unlocked else {
            let text = format!("{problem}; nothing was changed");
            return Err(BackendError::new(ErrorKind::Denied, text));
        };
        Ok((keyring, secret))
    }

    /// Tries each form of the passphrase on each distinct passphrase slot.
    fn unlock_with_passphrase(&self, passphrase: &Passphrase) -> Option<Unlocked> {
        let mut seen = HashSet::new();
        let slots = self.0.iter().flat_map(|file| &file.body.slots);
        let encrypted_keys: Vec<&str> = slots
            .filter_map(|slot| slot.identity.as_deref())
            .filter(|encrypted| seen.insert(*encrypted))
            .take(MAX_PASSPHRASE_ATTEMPTS)
            .collect();

        for form in passphrase.forms() {
            for encrypted in &encrypted_keys {
                if let Some(identity) = age_keys::decrypt_with_passphrase(encrypted, form.expose())
                    && let Some(unlocked) = self.0.iter().find_map(|file| file.unlock(&identity))
                {
                    return Some(unlocked);
                }
            }
        }
        None
    }
}
