//! The local state of an encrypted backend, which is used to detect a rollback.
//!
//! Signatures cannot reveal that a provider has put back older, authentic data. This machine
//! therefore records the newest state that it has seen of each backend, in a file in the volume's
//! `keys` folder.

use cairnfs_base::types::macros::named_enum;
use cairnfs_base::types::{cid, hex};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::age_keys::failure;
use super::key_store::KeyStore;
use super::session::PLAINTEXT_EPOCH;
use crate::error::BackendError;
use crate::kinds::dir::removable::{disk_id, pinned_disk};
use crate::url_options::UrlOptions;

named_enum! {
    /// The progress of a backend's encryption.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum EncryptionState {
        Encrypted = "encrypted",
        /// The backend may still hold plaintext.
        Converting = "converting",
        /// The backend may still hold data that an older key opens.
        Rotating = "rotating",
        /// This machine has no keyring.
        Locked = "locked",
    }
}

/// The latest that this machine has seen of one backend. Anything older on the backend is a
/// rollback.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    /// The ID that the backend itself stores. Another backend may later have the same address.
    pub backend: Uuid,
    /// Names, heads and journal records of earlier epochs are rejected. 0 admits plaintext.
    pub oldest_epoch: u32,
    /// The ID of the newest key that the backend's key files have held.
    pub key: String,
    /// The highest revision of the keyring that the key files have held.
    pub revision: u64,
    /// The highest generation of the pack head.
    pub generation: u64,
    /// Damage or tampering was detected, and has not been repaired yet.
    pub needs_repair: bool,
}

/// The file with the [`State`] of the backend at one address.
#[derive(Debug, Clone)]
pub struct StateFile {
    pub(super) keys: KeyStore,
    name: String,
}

impl StateFile {
    /// Selects the file for `url`, which is named after a digest of the backend's address. Several
    /// removable disks can share an address, so a URL that is *pinned* to one disk has its own
    /// file.
    pub fn new(keys: KeyStore, url: &str) -> Self {
        let endpoint = UrlOptions::of(url).endpoint;
        let address = [url.split('?').next().unwrap_or(url), &endpoint.unwrap_or_default()];
        let digest = cid::sha256(address.join(" ").as_bytes());
        let stem = format!("backend-{}", hex(&digest[..8]));

        let address_file = Self { keys, name: format!("{stem}.json") };
        let Some(disk) = pinned_disk(url) else { return address_file };
        let disk_file = Self { name: format!("{stem}-{disk}.json"), ..address_file.clone() };
        if disk_file.path().exists() {
            return disk_file;
        }

        // A disk keeps the file that it had before its URL was pinned.
        match address_file.load() {
            Ok(Some(state)) if disk_id(state.backend) == disk => address_file,
            Ok(_) => disk_file,
            // The error is reported when the file is used.
            Err(_) => address_file,
        }
    }

    pub(super) fn path(&self) -> std::path::PathBuf {
        self.keys.path(&self.name)
    }

    /// Returns the state. A damaged file counts as none, because the backend's key files restore
    /// it.
    pub(super) fn load(&self) -> Result<Option<State>, BackendError> {
        Ok(self.keys.read(&self.name)?.and_then(|text| serde_json::from_str(&text).ok()))
    }

    /// Changes the state of `backend`, and returns the result. If the file is missing, damaged or
    /// about another backend, the change starts from the default state.
    pub(super) fn update(
        &self,
        backend: Uuid,
        change: impl FnOnce(&mut State),
    ) -> Result<State, BackendError> {
        self.keys.edit(&self.name, |text| {
            let stored = text.and_then(|text| serde_json::from_str::<State>(text).ok());
            let stored = stored.filter(|state| state.backend == backend);
            let mut state = stored.unwrap_or_else(|| State { backend, ..State::default() });
            change(&mut state);
            Ok((serde_json::to_string(&state).map_err(failure)?, state))
        })
    }

    /// Returns whether the backend has been read, and everything on it must be authentic.
    pub fn rejects_plaintext(&self) -> bool {
        matches!(self.load(), Ok(Some(state)) if state.oldest_epoch > PLAINTEXT_EPOCH)
    }

    /// Returns how far the backend is encrypted, and whether its key files and head are current.
    /// A backend that has not been read yet is assumed to be both.
    pub fn progress(&self) -> (EncryptionState, bool) {
        let Ok(Some(keyring)) = self.keys.load() else { return (EncryptionState::Locked, true) };
        let state = match self.load() {
            Ok(Some(state)) => state,
            Ok(None) => return (EncryptionState::Encrypted, true),
            // Nothing shows that it is encrypted, and the next pass reports the error.
            Err(_) => return (EncryptionState::Converting, false),
        };
        let progress = match state.oldest_epoch {
            PLAINTEXT_EPOCH => EncryptionState::Converting,
            epoch if epoch < keyring.epoch() => EncryptionState::Rotating,
            _ => EncryptionState::Encrypted,
        };
        let is_current = !state.needs_repair && state.revision >= keyring.revision;
        (progress, is_current)
    }
}
