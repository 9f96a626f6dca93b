//! The keys and the state of one open encrypted backend.
//!
//! Data is only ever encrypted with a key that the backend's key files already hold. Otherwise a
//! machine that is lost just after a rotation would leave data that nobody can read.
//!
//! Each change of the keyring increments its *revision*. A local state file remembers the latest
//! epoch and revision, so that older data which is put back is detected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OnceCell};

use super::epoch::{EpochKeys, Keys};
use super::key_file::{KeyFile, KeyFiles};
use super::key_store::FileVersion;
use super::merge::Evidence;
use super::state::{State, StateFile};
use super::storage::Storage;
use crate::error::{BackendError, Condition, ErrorKind, Result};

/// The epoch number that stands for unencrypted data. Real epochs count from 1.
pub(super) const PLAINTEXT_EPOCH: u32 = 0;

/// The keys, and the version of the file that they came from.
struct LoadedKeys {
    version: Option<FileVersion>,
    keys: Arc<Keys>,
    /// The last version that failed to load. It is tried again, but logged only once.
    failed_version: Option<FileVersion>,
}

/// The keyring of an encrypted backend, and the state that detects a rollback. The backend's pack
/// store, names and journal share one session.
pub(super) struct Session {
    pub storage: Storage,
    /// The backend is on IPFS, where anyone may read the ciphertext, so post-quantum keys are
    /// always used.
    is_public: bool,
    state_file: StateFile,
    keys: Mutex<LoadedKeys>,
    state: Mutex<State>,
    /// Set once the key files have been read.
    key_files_loaded: OnceCell<()>,
    /// Serialises the calls of [`Self::publish`].
    publish_lock: AsyncMutex<()>,
    /// A name or a journal record could not be decrypted since the key files were last read.
    saw_unknown_key: AtomicBool,
}

fn unavailable(text: String) -> BackendError {
    BackendError::new(ErrorKind::Unavailable, text)
}

impl Session {
    pub fn new(storage: Storage, state_file: StateFile, is_public: bool) -> Result<Self> {
        let version = state_file.keys.version();
        let Some(keyring) = state_file.keys.load()? else {
            return Err(Condition::MissingKey.error(format!(
                "{} needs keys that this volume lacks; run `cairn key unlock` if it is already \
                 encrypted, or else `cairn key add`",
                storage.base.location()
            )));
        };
        let keys = Arc::new(Keys::new(keyring)?);
        let keys = Mutex::new(LoadedKeys { version, keys, failed_version: None });

        // Until the key files have been read, nothing is authentic.
        let state = Mutex::new(State { oldest_epoch: u32::MAX, ..State::default() });
        Ok(Self {
            storage,
            is_public,
            state_file,
            keys,
            state,
            key_files_loaded: OnceCell::new(),
            publish_lock: AsyncMutex::default(),
            saw_unknown_key: AtomicBool::new(false),
        })
    }

    pub fn location(&self) -> String {
        self.storage.base.location()
    }

    /// Returns the current keys. They are reloaded if the keyring file has changed, since the
    /// command `cairn key` edits it from another process.
    pub fn keys(&self) -> Arc<Keys> {
        let version = self.state_file.keys.version();
        let mut loaded = self.keys.lock();
        if version.is_some() && version != loaded.version {
            let keyring = self.state_file.keys.load();
            match keyring.and_then(|keyring| keyring.map(Keys::new).transpose()) {
                Ok(Some(keys)) if keys.keyring.id == loaded.keys.keyring.id => {
                    loaded.version = version;
                    loaded.keys = Arc::new(keys);
                }
                _ if loaded.failed_version == version => {}
                other => {
                    loaded.failed_version = version;
                    tracing::warn!(error = ?other.err(), "ignoring the changed keyring");
                }
            }
        }
        Arc::clone(&loaded.keys)
    }

    /// Returns the key for new data.
    pub fn key(&self) -> Arc<EpochKeys> {
        let keys = self.keys();
        Arc::clone(keys.find(&self.state.lock().key).unwrap_or(&keys.newest))
    }

    pub fn uses_post_quantum(&self) -> bool {
        self.is_public || self.keys.lock().keys.keyring.post_quantum
    }

    /// Returns the number of the oldest epoch that is still accepted, or 0 if plaintext is too.
    pub fn oldest_epoch(&self) -> u32 {
        self.state.lock().oldest_epoch
    }

    pub fn accepts_plaintext(&self) -> bool {
        self.oldest_epoch() == PLAINTEXT_EPOCH
    }

    /// Returns the highest generation of the pack head that this machine has seen.
    pub fn generation(&self) -> u64 {
        self.state.lock().generation
    }

    /// Applies `change` to the state file, and adopts the result.
    pub fn update_state(&self, change: impl Fn(&mut State)) -> Result<()> {
        let mut state = self.state.lock();
        *state = self.state_file.update(self.storage.id, change)?;
        Ok(())
    }

    /// Logs tampering or damage, and marks the backend as needing repair.
    pub fn report_damage(&self, problem: &str) -> Result<()> {
        tracing::warn!(backend = self.location(), "{problem}; it will be rewritten");
        self.update_state(|state| state.needs_repair = true)
    }

    /// Returns the error for data that is encrypted with a key that this volume lacks.
    pub fn unknown_key(&self) -> BackendError {
        Condition::MissingKey.error(format!(
            "{} uses a key that this volume lacks, because another copy of the volume has rotated \
             it; run `cairn key unlock`",
            self.location()
        ))
    }

    /// Reads the key files on first use.
    pub async fn ready(&self) -> Result<()> {
        self.key_files_loaded.get_or_try_init(|| self.load_key_files()).await.map(drop)
    }

    /// Adopts the backend's key files, and schedules a repair if too few of them are current.
    async fn load_key_files(&self) -> Result<()> {
        let files = self.authentic_key_files().await?;
        if files.is_empty() && self.saved_state()?.is_none() {
            return Err(unavailable(format!(
                "{} has no key file; to encrypt it, run `cairn backend set ID encrypt=1`",
                self.location()
            )));
        }

        self.apply_key_files(&files)?;
        let revision = self.state.lock().revision;
        let current_files = files.iter().filter(|file| file.body.revision >= revision).count();
        if current_files < KeyFiles::COPIES {
            self.report_damage("a key file is missing, damaged or replayed")?;
        }
        Ok(())
    }

    /// Records that a value could not be decrypted, for [`Self::refuse_if_rotated`].
    pub fn note_unknown_key(&self) {
        self.saw_unknown_key.store(true, Ordering::Release);
    }

    /// On a read-only backend, fails if something could not be decrypted because the writer has
    /// rotated the keys. The reader would otherwise take the writer's changes for damage, and show
    /// an old state as the current one.
    pub async fn refuse_if_rotated(&self) -> Result<()> {
        if self.is_read_only() && self.saw_unknown_key.load(Ordering::Acquire) {
            self.apply_key_files(&self.authentic_key_files().await?)?;
            self.saw_unknown_key.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// Lets a reader see the end of the writer's rotation, after which it rejects the old keys too.
    pub async fn follow_rotation(&self) -> Result<()> {
        let keys = self.keys();
        let is_lagging = self.oldest_epoch() < keys.newest.number
            || self.state.lock().revision < keys.keyring.revision;
        if is_lagging && self.is_read_only() {
            self.apply_key_files(&self.authentic_key_files().await?)?;
        }
        Ok(())
    }

    fn is_read_only(&self) -> bool {
        self.storage.base.capabilities().read_only
    }

    /// Returns the content of the state file, if it is about this backend.
    fn saved_state(&self) -> Result<Option<State>> {
        Ok(self.state_file.load()?.filter(|state| state.backend == self.storage.id))
    }

    /// Returns the key files that this keyring has signed, newest first.
    async fn authentic_key_files(&self) -> Result<Vec<KeyFile>> {
        let KeyFiles(files) = KeyFiles::read(&*self.storage.packs).await?;
        let keys = self.keys();
        let (ours, foreign): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|file| file.body.keyring == keys.keyring.id);
        if ours.is_empty() && !foreign.is_empty() {
            let text = format!("{} is encrypted with the keys of another volume", self.location());
            return Err(BackendError::new(ErrorKind::Denied, text));
        }
        if ours.iter().any(|file| keys.find(file.key()).is_none()) {
            return Err(self.unknown_key());
        }

        let oldest_epoch = self.saved_state()?.map_or(PLAINTEXT_EPOCH, |state| state.oldest_epoch);
        Ok(ours.into_iter().filter(|file| file.is_authentic(&keys, oldest_epoch)).collect())
    }

    /// Adopts what authentic key files say, unless this machine has seen something later.
    fn apply_key_files(&self, files: &[KeyFile]) -> Result<()> {
        let keys = self.keys();
        // The holder of a removed slot can sign with any key but the newest.
        let is_trusted = |file: &KeyFile| file.key() == keys.newest.id;
        let is_later =
            |file: &&KeyFile| is_trusted(file) && file.body.revision > keys.keyring.revision;
        if let Some(file) = files.iter().find(is_later)
            && let Some(later_keyring) = file.open(&keys.newest.identities())
        {
            self.state_file.keys.import(&later_keyring, Evidence::default())?;
        }

        let epoch_of = |id: &str| keys.find(id).map(|key| key.number);
        self.update_state(|state| {
            for file in files {
                // A file cannot make this machine reject the epoch that has signed it.
                let signing_epoch = epoch_of(file.key()).unwrap_or(PLAINTEXT_EPOCH);
                let oldest_epoch = file.body.oldest_epoch.min(signing_epoch);
                state.oldest_epoch = state.oldest_epoch.max(oldest_epoch);

                // A file with an older key may be forged, so it cannot claim the current revision.
                if is_trusted(file) || file.body.revision < keys.keyring.revision {
                    state.revision = state.revision.max(file.body.revision);
                }

                // New data uses the newest key that the backend is known to hold.
                if epoch_of(file.key()) > epoch_of(&state.key) {
                    file.key().clone_into(&mut state.key);
                }
            }
        })
    }

    /// Stores the current keyring on the backend unless it is there, and rejects the epochs before
    /// `oldest_epoch` from then on.
    pub async fn publish(&self, oldest_epoch: u32) -> Result<()> {
        let _guard = self.publish_lock.lock().await;
        let files = self.authentic_key_files().await?;
        self.apply_key_files(&files)?;

        let keys = self.keys();
        let oldest_epoch = oldest_epoch.max(self.oldest_epoch());
        let is_current = |file: &&KeyFile| {
            file.key() == keys.newest.id
                && file.body.revision == keys.keyring.revision
                && file.body.oldest_epoch == oldest_epoch
        };
        if files.iter().filter(is_current).count() < KeyFiles::COPIES {
            KeyFiles::write(&*self.storage.packs, &keys, oldest_epoch, self.uses_post_quantum())
                .await?;
        }

        self.update_state(|state| {
            state.key.clone_from(&keys.newest.id);
            state.revision = keys.keyring.revision;
            state.oldest_epoch = state.oldest_epoch.max(oldest_epoch);
        })
    }

    /// Writes the first key files, unless the backend has them. With `convert`, it may hold
    /// plaintext.
    pub async fn set_up(&self, convert: bool) -> Result<()> {
        if !self.authentic_key_files().await?.is_empty() {
            return self.ready().await;
        }

        let refuse = |advice: &str| {
            let text = format!("{} holds unencrypted data; {advice}", self.location());
            Err(BackendError::new(ErrorKind::Invalid, text))
        };

        let keys = self.keys();
        let oldest_epoch = if self.storage.is_empty().await? {
            keys.newest.number
        } else if self.storage.ipfs.is_some() {
            return refuse(
                "what IPFS has published cannot be withdrawn, so use `cairn backend replace` \
                 with a new folder and encrypt=1",
            );
        } else if convert {
            PLAINTEXT_EPOCH
        } else {
            return refuse(
                "if it is this volume's, add it without encrypt=1, then run `cairn backend \
                 set ID encrypt=1`",
            );
        };

        KeyFiles::write(&*self.storage.packs, &keys, oldest_epoch, self.uses_post_quantum())
            .await?;
        self.update_state(|state| {
            *state = State { backend: state.backend, oldest_epoch, ..State::default() }
        })?;
        self.ready().await
    }
}
