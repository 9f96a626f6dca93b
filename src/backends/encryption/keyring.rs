//! The keyring: a volume's key epochs, and the slots through which users can open it.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::age_keys::{self, KeyPair, failure};
use crate::backends::error::{BackendError, ErrorKind};
use crate::types::{Secret, Timestamp, hex, printable};

const FORMAT: u32 = 1;
/// Limits that keep a key file below 4 MiB.
const MAX_SLOTS: usize = 16;
const MAX_EPOCHS: usize = 256;

fn invalid(text: impl Into<String>) -> BackendError {
    BackendError::new(ErrorKind::Invalid, text)
}

fn random_hex<const BYTES: usize>() -> Result<String, BackendError> {
    let mut bytes = [0; BYTES];
    getrandom::fill(&mut bytes).map_err(failure)?;
    Ok(hex(&bytes))
}

fn now_s() -> i64 {
    Timestamp::from_system(SystemTime::now()).seconds
}

/// The keys for all data that is written between two rotations.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Epoch {
    /// Counts from 1. Two copies of a volume can create the same number, but not the same ID.
    pub number: u32,
    pub id: String,
    pub created: i64,
    pub(super) classic: String,
    pub(super) post_quantum: String,
    /// The key for HMAC-SHA-256, used as text.
    pub(super) secret: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SlotKind {
    Passphrase,
    Identity,
    Recovery,
}

/// A way to open the keyring. Every slot is a public key, so a rotation needs no passphrase.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Slot {
    pub id: String,
    pub kind: SlotKind,
    pub label: String,
    pub created: i64,
    pub recipient: String,
    /// The private key of a passphrase slot, encrypted with the passphrase.
    pub(super) identity: Option<String>,
}

/// Holds secrets, so it does not implement `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Keyring {
    format: u32,
    pub id: Uuid,
    /// Incremented on every change.
    pub revision: u64,
    /// Whether private backends use post-quantum keys too.
    pub post_quantum: bool,
    /// Oldest first, and never empty.
    pub epochs: Vec<Epoch>,
    pub slots: Vec<Slot>,
}

impl Keyring {
    /// Creates a keyring with one epoch and no slot.
    pub fn generate(post_quantum: bool) -> Result<Self, BackendError> {
        let (id, epochs, slots) = (Uuid::new_v4(), Vec::new(), Vec::new());
        let mut keyring = Self { format: FORMAT, id, revision: 0, post_quantum, epochs, slots };
        keyring.rotate().map(|()| keyring)
    }

    pub(super) fn decode(text: &str) -> Result<Self, BackendError> {
        // The parser's message could quote a secret.
        let keyring = serde_json::from_str::<Self>(text).ok().filter(|one| !one.epochs.is_empty());
        match keyring {
            Some(keyring) if keyring.format <= FORMAT => Ok(keyring),
            Some(_) => Err(invalid("the keyring has a newer format: use a newer cairn")),
            None => Err(invalid("the keyring is damaged")),
        }
    }

    pub(super) fn encode(&self) -> Result<String, BackendError> {
        serde_json::to_string(self).map_err(failure)
    }

    /// Returns the number of the newest epoch.
    pub fn epoch(&self) -> u32 {
        self.epochs.last().map_or(0, |epoch| epoch.number)
    }

    /// Starts a new epoch.
    pub fn rotate(&mut self) -> Result<(), BackendError> {
        if self.epochs.len() >= MAX_EPOCHS {
            return Err(invalid(format!("a keyring holds at most {MAX_EPOCHS} epochs")));
        }
        self.epochs.push(Epoch {
            number: self.epoch() + 1,
            id: random_hex::<4>()?,
            created: now_s(),
            classic: age_keys::generate(false),
            post_quantum: age_keys::generate(true),
            secret: random_hex::<32>()?,
        });
        self.revision += 1;
        Ok(())
    }

    fn add(
        &mut self,
        (kind, label): (SlotKind, &str),
        recipient: String,
        identity: Option<String>,
    ) -> Result<(), BackendError> {
        if self.slots.len() >= MAX_SLOTS {
            return Err(invalid(format!("a keyring holds at most {MAX_SLOTS} slots; remove one")));
        }
        if label.chars().count() > 64 {
            return Err(invalid("a label has at most 64 characters"));
        }
        let (id, label) = (random_hex::<4>()?, label.to_owned());
        self.slots.push(Slot { id, kind, label, created: now_s(), recipient, identity });
        self.revision += 1;
        Ok(())
    }

    /// Returns a new private key and its public key.
    fn slot_key(&self) -> Result<(String, String), BackendError> {
        let identity = age_keys::generate(self.post_quantum);
        let pair = KeyPair::parse(&identity).ok_or_else(|| failure("a new key is invalid"))?;
        Ok((identity, pair.recipient_text))
    }

    pub fn add_passphrase(&mut self, passphrase: &Secret, label: &str) -> Result<(), BackendError> {
        let (identity, recipient) = self.slot_key()?;
        let identity = age_keys::encrypt_with_passphrase(passphrase.expose(), &identity)?;
        self.add((SlotKind::Passphrase, label), recipient, Some(identity))
    }

    pub fn add_recipient(&mut self, recipient: &str, label: &str) -> Result<(), BackendError> {
        let recipient = recipient.trim().to_lowercase();
        // The text is not repeated, because it may be a private key.
        age_keys::parse_recipient(&recipient).ok_or_else(|| {
            invalid("that is not an age public key (age1...); `age-keygen -y KEYFILE` prints it")
        })?;
        if let Some(slot) = self.slots.iter().find(|slot| slot.recipient == recipient) {
            return Err(invalid(format!("slot {} already has that key", slot.id)));
        }
        self.add((SlotKind::Identity, label), recipient, None)
    }

    /// Returns the recovery key, which is not stored anywhere.
    pub fn add_recovery_key(&mut self, label: &str) -> Result<Secret, BackendError> {
        let (identity, recipient) = self.slot_key()?;
        self.add((SlotKind::Recovery, label), recipient, None).map(|()| Secret::new(identity))
    }

    /// Removes a slot. Its holder may have copied the keyring, so this starts a new epoch.
    pub fn remove(&mut self, id: &str) -> Result<(), BackendError> {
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

    /// Merges another copy. No epoch is lost, and the later revision decides the slots.
    pub(super) fn merge(&mut self, other: &Self) -> Result<(), BackendError> {
        if other.id != self.id {
            return Err(invalid("the backend is encrypted with the keys of another volume"));
        }
        let mut merged = if other.revision >= self.revision { other.clone() } else { self.clone() };
        for epoch in self.epochs.iter().chain(&other.epochs) {
            if !merged.epochs.contains(epoch) {
                merged.epochs.push(epoch.clone());
                merged.revision += 1;
            }
        }
        merged.epochs.sort_by(|a, b| (a.number, &a.id).cmp(&(b.number, &b.id)));
        *self = merged;
        Ok(())
    }

    /// Returns an age identity file for the packs of every epoch. `age` before 1.3 rejects a file
    /// with a post-quantum key.
    pub fn export(&self, post_quantum: bool) -> Secret {
        let mut lines = vec![format!("# Cairn keyring {}", self.id)];
        for epoch in &self.epochs {
            lines.push(format!("# epoch {}, key {}", epoch.number, epoch.id));
            lines.push(epoch.classic.clone());
            lines.extend(post_quantum.then(|| epoch.post_quantum.clone()));
        }
        Secret::new(lines.join("\n") + "\n")
    }
}
