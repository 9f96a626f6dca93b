//! The folder `keys` of a volume, which holds its unlocked keyring.
//!
//! The volume folder holds every file in plaintext, so locking the keyring there would protect
//! nothing, and mounts could not start unattended.
//!
//! To *endorse* a rotation is to authenticate it with the secrets of the slots.
//!
//! The daemon and `cairn key` may both change the files. Each change therefore reads the file and
//! replaces it atomically while it holds an exclusive lock on the folder.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{if_exists, replace_file};
use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use super::age_keys::failure;
use super::keyring::{Keyring, NewSlot, Slot, SlotSecret};
use super::merge::{Evidence, Merged, merge};
use crate::error::{BackendError, Condition, ErrorKind, Result};

pub const FOLDER: &str = "keys";
/// Only the volume's owner may read the keys.
const FOLDER_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
const KEYRING_FILE: &str = "keyring.json";
/// The [`SlotSecret`]s of this folder. They never reach a backend.
const SLOT_SECRETS_FILE: &str = "slot-secrets.json";

/// A change that a user makes to the keyring.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyEdit {
    Create {
        post_quantum: bool,
        slots: Vec<NewSlot>,
    },
    Add(NewSlot),
    /// Removes the slot with this ID, and starts a new epoch.
    Remove(String),
    Rotate {
        post_quantum: bool,
    },
}

impl KeyEdit {
    /// Returns the slots that this change adds.
    pub fn added(&self) -> &[NewSlot] {
        match self {
            Self::Create { slots, .. } => slots,
            Self::Add(slot) => std::slice::from_ref(slot),
            Self::Remove(_) | Self::Rotate { .. } => &[],
        }
    }
}

pub fn no_keys() -> BackendError {
    let text = "the volume has no keys; `cairn key add` creates them, and `cairn key unlock` \
                fetches those of an encrypted backend";
    BackendError::new(ErrorKind::NotFound, text).caused_by(Condition::MissingKey)
}

/// The attributes by which a replaced keyring file is noticed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct FileVersion {
    inode: u64,
    mtime_nsec: i64,
    len: u64,
}

/// Reads and atomically replaces the files in a volume's `keys` folder.
#[derive(Debug, Clone)]
pub struct KeyStore {
    dir: PathBuf,
}

impl KeyStore {
    pub fn of_volume(volume: &Path) -> Self {
        Self { dir: volume.join(FOLDER) }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub fn exists(&self) -> bool {
        self.path(KEYRING_FILE).exists()
    }

    fn storage_error(&self, error: impl std::fmt::Display) -> BackendError {
        BackendError::new(ErrorKind::Other, format!("{}: {error}", self.dir.display()))
    }

    /// Returns the content of a file, or `None` if it does not exist.
    pub(super) fn read(&self, name: &str) -> Result<Option<String>> {
        if_exists(fs::read_to_string(self.path(name))).map_err(|error| self.storage_error(error))
    }

    /// Replaces a file under the folder's lock. `edit` receives its current content, or `None`
    /// if it does not exist, and returns the new content and the result of this call.
    pub(super) fn edit<T>(
        &self,
        name: &str,
        edit: impl FnOnce(Option<&str>) -> Result<(String, T)>,
    ) -> Result<T> {
        let _lock = self.lock().map_err(|error| self.storage_error(error))?;
        let old_text = self.read(name)?;
        let (new_text, result) = edit(old_text.as_deref())?;
        if old_text.as_ref() != Some(&new_text) {
            self.write(name, &new_text)?;
        }
        Ok(result)
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        let path = self.path(name);
        let written = replace_file(&path, text.as_bytes(), FILE_MODE);
        written.and_then(|()| adopt_owner(&path)).map_err(|error| self.storage_error(error))
    }

    /// Creates the folder if necessary, and locks it until the returned file is closed.
    fn lock(&self) -> io::Result<File> {
        if !self.dir.exists() {
            fs::DirBuilder::new().recursive(true).mode(FOLDER_MODE).create(&self.dir)?;
            adopt_owner(&self.dir)?;
            File::open(self.dir.join(".."))?.sync_all()?;
        }
        let dir = File::open(&self.dir)?;
        rustix::fs::flock(&dir, FlockOperation::LockExclusive)?;
        Ok(dir)
    }

    fn decode(&self, text: &str) -> Result<Keyring> {
        Keyring::decode(text).map_err(|error| {
            self.storage_error(format_args!(
                "{error}; move {KEYRING_FILE} away and run `cairn key unlock`"
            ))
            .caused_by(Condition::MissingKey)
        })
    }

    /// Returns the keyring, or `None` if the volume has no keys.
    pub fn load(&self) -> Result<Option<Keyring>> {
        self.read(KEYRING_FILE)?.map(|text| self.decode(&text)).transpose()
    }

    /// Stores `new_secrets`, drops the secrets whose slot is no longer in `keyring`, and returns
    /// those that remain. The caller must hold the folder's lock.
    fn update_slot_secrets(
        &self,
        keyring: &Keyring,
        new_secrets: &[&SlotSecret],
    ) -> Result<Vec<SlotSecret>> {
        // A damaged file counts as empty. The only cost is that the user may have to confirm a
        // later merge of diverged keyrings.
        let stored =
            self.read(SLOT_SECRETS_FILE)?.and_then(|text| serde_json::from_str(&text).ok());
        let stored: Vec<SlotSecret> = stored.unwrap_or_default();
        let mut secrets = stored.clone();
        secrets
            .extend(new_secrets.iter().copied().filter(|added| !stored.contains(added)).cloned());
        secrets.retain(|secret| keyring.has_slot(&secret.recipient));
        if secrets != stored {
            self.write(SLOT_SECRETS_FILE, &serde_json::to_string(&secrets).map_err(failure)?)?;
        }
        Ok(secrets)
    }

    /// Changes the keyring. A change that is refused stores nothing.
    pub fn apply(&self, edit: &KeyEdit) -> Result<()> {
        self.edit(KEYRING_FILE, |text| {
            let mut keyring = match (text, edit) {
                (None, KeyEdit::Create { post_quantum, .. }) => Keyring::generate(*post_quantum)?,
                (None, _) => return Err(no_keys()),
                (Some(_), KeyEdit::Create { .. }) => {
                    return Err(failure("the keys have just been created; run this again"));
                }
                (Some(text), _) => self.decode(text)?,
            };

            match edit {
                KeyEdit::Create { .. } | KeyEdit::Add(_) => {}
                KeyEdit::Remove(id) => keyring.remove(id)?,
                KeyEdit::Rotate { post_quantum } => {
                    keyring.post_quantum |= post_quantum;
                    keyring.rotate()?;
                }
            }

            let new_slots = edit.added();
            for new_slot in new_slots {
                keyring.add(new_slot.slot.clone())?;
            }

            let new_secrets: Vec<_> =
                new_slots.iter().filter_map(|slot| slot.secret.as_ref()).collect();
            let secrets = self.update_slot_secrets(&keyring, &new_secrets)?;
            // The edits that add no slot are those that have started a new epoch.
            if new_slots.is_empty() {
                keyring.endorse(&secrets);
            }
            Ok((keyring.encode()?, ()))
        })
    }

    /// Stores another copy of the keyring, or merges it into this one. Returns the slots that were
    /// dropped because the copies had diverged.
    pub fn import(&self, other: &Keyring, evidence: Evidence<'_>) -> Result<Vec<Slot>> {
        self.edit(KEYRING_FILE, |text| {
            let mut keyring = match text {
                Some(text) => self.decode(text)?,
                None => other.clone(),
            };
            let merged = merge(&mut keyring, other, evidence)?;
            let secrets = self.update_slot_secrets(&keyring, evidence.opened.as_slice())?;
            let Merged::Joined { dropped } = merged else {
                return Ok((keyring.encode()?, Vec::new()));
            };

            // Joining diverged copies has started a new epoch.
            keyring.endorse(&secrets);
            Ok((keyring.encode()?, dropped))
        })
    }

    /// Returns a value that changes whenever the keyring does.
    pub(super) fn version(&self) -> Option<FileVersion> {
        let file = fs::metadata(self.path(KEYRING_FILE)).ok()?;
        Some(FileVersion { inode: file.ino(), mtime_nsec: file.mtime_nsec(), len: file.len() })
    }
}

/// Gives a file that root created to the owner of its folder, whose daemon must read it.
fn adopt_owner(path: &Path) -> io::Result<()> {
    let file = fs::metadata(path)?;
    let folder = fs::metadata(path.parent().unwrap_or(path))?;
    if file.uid() == folder.uid() || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    std::os::unix::fs::chown(path, Some(folder.uid()), Some(folder.gid()))
}
