//! The keyring, which holds all encryption keys of a volume.
//!
//! An *epoch* has the keys for the data that is written between two rotations. A *slot* is one way
//! for a user to open the keyring: a passphrase, an age identity or a recovery key. As in the age
//! format, an *identity* is a private key, and a *recipient* is a public key.
//!
//! An *endorsement* is an HMAC of the epochs, made with a secret that is derived from a slot's
//! private key. When two copies of a keyring have diverged, it shows who made a rotation.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;

use std::time::SystemTime;

use cairnfs_base::types::{Secret, Timestamp, cid, hex, printable};
use ring::hmac;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::age_keys::{self, KeyPair, failure};
use crate::error::{BackendError, ErrorKind, Result};

const FORMAT: u32 = 1;
/// Limits that keep a key file below 4 MiB.
const MAX_SLOTS: usize = 16;
const MAX_EPOCHS: usize = 256;
const MAX_LABEL_CHARS: usize = 64;
/// The random bytes in the ID of an epoch or a slot, which is written in hex.
const ID_BYTES: usize = 4;
const SECRET_BYTES: usize = 32;
const FINGERPRINT_BYTES: usize = 16;
/// Far more changes than a keyring ever sees, and far from an overflow.
const MAX_REVISION: u64 = 1 << 48;

pub(super) fn invalid(text: impl Into<String>) -> BackendError {
    BackendError::new(ErrorKind::Invalid, text)
}

fn random_hex<const BYTES: usize>() -> Result<String> {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).map_err(failure)?;
    Ok(hex(&bytes))
}

/// Fails unless `text` is a public key. The error does not quote the text, because it may be a
/// private key.
fn check_recipient(text: &str) -> Result<()> {
    let problem = "that is not an age public key (age1...); `age-keygen -y KEYFILE` prints it";
    age_keys::parse_recipient(text).map(drop).ok_or_else(|| invalid(problem))
}

fn now_unix_seconds() -> i64 {
    Timestamp::from_system(SystemTime::now()).seconds
}

/// The keys for all data that is written between two rotations.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// Counts from 1. Two copies of a volume can create the same number, but not the same ID.
    pub number: u32,
    pub id: String,
    /// The creation time, in seconds since the Unix epoch.
    pub created: i64,
    /// The X25519 private key, as an age identity.
    pub(super) classic: String,
    /// The post-quantum private key, as an age identity.
    pub(super) post_quantum: String,
    /// The key for HMAC-SHA-256, used as text.
    pub(super) secret: String,
}

/// The kind of credential that opens a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SlotKind {
    Passphrase,
    Identity,
    Recovery,
}

/// A way to open the keyring. Every slot is a public key, so a rotation needs no passphrase.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    pub id: String,
    pub kind: SlotKind,
    /// The user's description of the slot.
    pub label: String,
    /// The creation time, in seconds since the Unix epoch.
    pub created: i64,
    /// The public key to which the keyring is encrypted.
    pub recipient: String,
    /// The private key of a passphrase slot, encrypted with the passphrase.
    pub(super) identity: Option<String>,
}

/// A secret that is derived from a slot's private key. A volume folder that has seen that key uses
/// the secret to *endorse* its rotations with an HMAC, which the holder of another slot cannot
/// forge.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotSecret {
    /// The slot's public key.
    pub(super) recipient: String,
    key: String,
}

impl SlotSecret {
    /// Derives the secret from a slot's private key. Returns `None` if `identity` is not a key.
    pub(super) fn derive(identity: &str) -> Option<Self> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, identity.trim().to_uppercase().as_bytes());
        let key = hex(hmac::sign(&key, b"cairn slot secret").as_ref());
        Some(Self { recipient: KeyPair::parse(identity.trim())?.recipient_text, key })
    }

    fn endorsement(&self, keyring: &Keyring) -> String {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.key.as_bytes());
        hex(hmac::sign(&key, keyring.epochs_text().as_bytes()).as_ref())
    }

    /// Returns whether `keyring` carries this secret's endorsement of its current epochs.
    pub(super) fn has_endorsed(&self, keyring: &Keyring) -> bool {
        let expected = self.endorsement(keyring);
        let matches = |endorsement: &String| {
            subtle::ConstantTimeEq::ct_eq(endorsement.as_bytes(), expected.as_bytes())
        };
        keyring.endorsements.iter().any(|endorsement| matches(endorsement).into())
    }
}

/// A slot that is about to be added. It has no private key that could open the keyring.
#[derive(Clone, Serialize, Deserialize)]
pub struct NewSlot {
    pub slot: Slot,
    /// `None` if the user has supplied only a public key.
    pub(super) secret: Option<SlotSecret>,
}

impl NewSlot {
    fn new(kind: SlotKind, label: &str, recipient: String) -> Result<Self> {
        let id = random_hex::<ID_BYTES>()?;
        let slot = Slot {
            id,
            kind,
            label: label.into(),
            created: now_unix_seconds(),
            recipient,
            identity: None,
        };
        Ok(Self { slot, secret: None })
    }

    /// Returns a slot with a new key, and that private key.
    fn generate(kind: SlotKind, label: &str, post_quantum: bool) -> Result<(Self, Secret)> {
        let identity = if post_quantum {
            age_keys::generate_post_quantum()
        } else {
            age_keys::generate_classic()
        };
        let secret =
            SlotSecret::derive(&identity).ok_or_else(|| failure("a new key is invalid"))?;
        let Self { slot, .. } = Self::new(kind, label, secret.recipient.clone())?;
        Ok((Self { slot, secret: Some(secret) }, Secret::new(identity)))
    }

    /// Creates a slot with a new key, which is stored encrypted with `passphrase`.
    pub fn passphrase(passphrase: &Secret, label: &str, post_quantum: bool) -> Result<Self> {
        let (mut new_slot, identity) = Self::generate(SlotKind::Passphrase, label, post_quantum)?;
        let encrypted_identity =
            age_keys::encrypt_with_passphrase(passphrase.expose(), identity.expose())?;
        new_slot.slot.identity = Some(encrypted_identity);
        Ok(new_slot)
    }

    /// Creates a slot for the user's own age public key.
    pub fn recipient(recipient: &str, label: &str) -> Result<Self> {
        let recipient = recipient.trim().to_lowercase();
        check_recipient(&recipient)?;
        Self::new(SlotKind::Identity, label, recipient)
    }

    /// Creates a recovery slot. Also returns the recovery key, which is not stored anywhere.
    pub fn recovery(label: &str, post_quantum: bool) -> Result<(Self, Secret)> {
        Self::generate(SlotKind::Recovery, label, post_quantum)
    }
}

/// The epochs and slots of a volume. It holds secrets, so it does not implement `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring {
    format: u32,
    pub id: Uuid,
    /// Incremented on every change.
    pub revision: u64,
    /// Whether private backends use post-quantum keys too.
    pub post_quantum: bool,
    /// Oldest first, and never empty.
    pub epochs: Vec<Epoch>,
    pub slots: Vec<Slot>,
    /// MACs of the epochs, one for each [`SlotSecret`] of the folder that started the newest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    endorsements: Vec<String>,
}

impl Keyring {
    /// Creates a keyring with one epoch and no slot.
    pub fn generate(post_quantum: bool) -> Result<Self> {
        let mut keyring = Self {
            format: FORMAT,
            id: Uuid::new_v4(),
            revision: 0,
            post_quantum,
            epochs: Vec::new(),
            slots: Vec::new(),
            endorsements: Vec::new(),
        };
        keyring.rotate()?;
        Ok(keyring)
    }

    pub(super) fn decode(text: &str) -> Result<Self> {
        // The parser's message could quote a secret.
        match serde_json::from_str::<Self>(text) {
            Ok(keyring) if keyring.format > FORMAT => {
                Err(invalid("the keyring has a newer format: use a newer cairn"))
            }
            Ok(keyring) if keyring.is_well_formed() => Ok(keyring),
            _ => Err(invalid("the keyring is damaged")),
        }
    }

    /// Returns whether a decoded keyring is well formed. The IDs of epochs matter most: they become
    /// part of object names, and journal envelopes have eight bytes for one.
    fn is_well_formed(&self) -> bool {
        let is_valid = |epoch: &Epoch| {
            (1..=MAX_EPOCHS).contains(&(epoch.number as usize))
                && epoch.id.len() == 2 * ID_BYTES
                && epoch.id.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        !self.epochs.is_empty() && self.epochs.iter().all(is_valid) && self.revision < MAX_REVISION
    }

    /// Serialises the keyring's ID and every key of its epochs, as the input of an endorsement or
    /// a fingerprint.
    fn epochs_text(&self) -> String {
        let keys = self.epochs.iter().map(|epoch| {
            (epoch.number, &epoch.id, &epoch.classic, &epoch.post_quantum, &epoch.secret)
        });
        serde_json::json!([self.id.to_string(), keys.collect::<Vec<_>>()]).to_string()
    }

    /// Returns a hash of the epochs and slots, with which a user can compare two copies.
    pub fn fingerprint(&self) -> String {
        let slots: Vec<_> = self.slots.iter().map(|slot| &slot.recipient).collect();
        let text = serde_json::json!([self.epochs_text(), slots]).to_string();
        hex(&cid::sha256(text.as_bytes())[..FINGERPRINT_BYTES])
    }

    pub(super) fn has_slot(&self, recipient: &str) -> bool {
        self.slots.iter().any(|slot| slot.recipient == recipient)
    }

    /// Endorses the epochs with those of `secrets` that still have a slot.
    pub(super) fn endorse(&mut self, secrets: &[SlotSecret]) {
        let secrets = secrets.iter().filter(|secret| self.has_slot(&secret.recipient));
        self.endorsements = secrets.map(|secret| secret.endorsement(self)).collect();
    }

    pub(super) fn encode(&self) -> Result<String> {
        serde_json::to_string(self).map_err(failure)
    }

    /// Returns the number of the newest epoch.
    pub fn epoch(&self) -> u32 {
        self.epochs.last().map_or(0, |epoch| epoch.number)
    }

    /// Starts a new epoch.
    pub(super) fn rotate(&mut self) -> Result<()> {
        if self.epochs.len().max(self.epoch() as usize) >= MAX_EPOCHS {
            return Err(invalid(format!("a keyring holds at most {MAX_EPOCHS} epochs")));
        }

        self.epochs.push(Epoch {
            number: self.epoch() + 1,
            id: random_hex::<ID_BYTES>()?,
            created: now_unix_seconds(),
            classic: age_keys::generate_classic(),
            post_quantum: age_keys::generate_post_quantum(),
            secret: random_hex::<SECRET_BYTES>()?,
        });

        self.endorsements.clear();
        self.revision += 1;
        Ok(())
    }

    /// Adds a slot. Fails if its key is invalid or already has a slot, or if a limit is exceeded.
    pub(super) fn add(&mut self, slot: Slot) -> Result<()> {
        check_recipient(&slot.recipient)?;
        if let Some(existing) =
            self.slots.iter().find(|existing| existing.recipient == slot.recipient)
        {
            return Err(invalid(format!("slot {} already has that key", existing.id)));
        }
        if self.slots.len() >= MAX_SLOTS {
            return Err(invalid(format!("a keyring holds at most {MAX_SLOTS} slots; remove one")));
        }
        if slot.label.chars().count() > MAX_LABEL_CHARS {
            return Err(invalid(format!("a label has at most {MAX_LABEL_CHARS} characters")));
        }

        self.slots.push(slot);
        self.revision += 1;
        Ok(())
    }

    /// Removes a slot. Its holder may have copied the keyring, so this starts a new epoch.
    pub(super) fn remove(&mut self, id: &str) -> Result<()> {
        let Some(position) = self.slots.iter().position(|slot| slot.id == id) else {
            let text = format!("there is no slot `{}`; `cairn key ls` lists them", printable(id));
            return Err(BackendError::new(ErrorKind::NotFound, text));
        };
        if self.slots.len() == 1 {
            return Err(invalid(
                "that is the last slot, and no backend could be recovered without it; add \
                 another one first",
            ));
        }

        self.slots.remove(position);
        self.rotate()
    }

    /// Returns an age identity file for the packs of every epoch. `age` before 1.3 rejects a file
    /// with a post-quantum key.
    pub fn export(&self, post_quantum: bool) -> Secret {
        let mut lines = vec![format!("# Cairn keyring {}", self.id)];
        for epoch in &self.epochs {
            lines.push(format!("# epoch {}, key {}", epoch.number, epoch.id));
            lines.push(epoch.classic.clone());
            if post_quantum {
                lines.push(epoch.post_quantum.clone());
            }
        }
        Secret::new(lines.join("\n") + "\n")
    }
}
