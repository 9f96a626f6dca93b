//! Builds a compressed or encrypted backend on an unencrypted one.
//!
//! Both work on packs. A new [`PackBackend`] is therefore built over the [`Storage`] of the plain
//! backend. Encryption also wraps that storage, to protect the names, the journal and the head.

use std::path::Path;
use std::sync::Arc;

use super::base::EncryptedBase;
use super::head::AuthenticatedStore;
use super::key_file::KeyFiles;
use super::session::Session;
use super::state::StateFile;
use super::storage::Storage;
use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::encoded::encoding::Encoding;
use crate::layout::pack::{Limits, PackBackend};

/// A backend as its kind opens it, without compression or encryption.
pub struct Plain {
    pub backend: Arc<dyn Backend>,
    pub is_on_ipfs: bool,
}

impl Plain {
    /// Returns `None` if the backend cannot hold packs.
    fn storage(&self) -> Option<Storage> {
        Storage::of(&self.backend, self.is_on_ipfs)
    }

    fn session(&self, state: StateFile) -> Result<Arc<Session>> {
        let storage = self.storage().ok_or_else(|| {
            let text = format!("{} has no key file", self.backend.location());
            BackendError::new(ErrorKind::Unavailable, text)
        })?;
        Session::new(storage, state, self.is_on_ipfs).map(Arc::new)
    }

    /// Returns the backend with compressed packs. `index` is the directory for its pack index.
    pub(crate) fn compressed(self, index: Option<&Path>) -> Result<Arc<dyn Backend>> {
        // Only a read-only directory that never had packs has no pack store.
        let Some(Storage { base, packs, pack_size, id, .. }) = self.storage() else {
            return Ok(self.backend);
        };
        let backend =
            PackBackend::new(self.backend.kind(), base, packs, id, Limits::none(pack_size), index)?;
        Ok(Arc::new(backend.with_encoding(Encoding { compress: true, encryption: None })))
    }

    /// Returns the backend with encrypted packs, names and journal. `index` is the directory for
    /// its pack index.
    pub fn encrypted(
        self,
        state: StateFile,
        compress: bool,
        index: Option<&Path>,
    ) -> Result<Arc<dyn Backend>> {
        let session = self.session(state)?;
        let id = session.storage.id;
        let limits = Limits::none(session.storage.pack_size);
        let base = Arc::new(EncryptedBase::new(Arc::clone(&session), compress));
        let encoding = Encoding { compress, encryption: Some(Arc::clone(&base) as _) };
        let pack_store = Arc::new(AuthenticatedStore { session });

        let backend = PackBackend::new(self.backend.kind(), base, pack_store, id, limits, index)?;
        Ok(Arc::new(backend.with_encoding(encoding)))
    }

    /// Fails if this machine knows the backend as an encrypted one.
    pub(crate) fn refuse_encrypted(&self, state: &StateFile) -> Result<()> {
        let id = self.backend.id().unwrap_or_default();
        if state.load()?.is_none_or(|state| state.backend != id) {
            return Ok(());
        }

        let text = format!(
            "{} is encrypted; add encrypt=1 to its URL (if it has been emptied, delete {})",
            self.backend.location(),
            state.path().display()
        );
        Err(BackendError::new(ErrorKind::Unavailable, text))
    }

    /// Stores the keyring on a backend that has none. With `convert`, it may hold plaintext.
    pub async fn set_up(&self, state: StateFile, convert: bool) -> Result<()> {
        let session = self.session(state)?;
        session.set_up(convert).await?;
        // During a conversion, the unencrypted backend must work until it is replaced.
        if convert {
            return Ok(());
        }
        AuthenticatedStore { session }.sign().await
    }

    /// Reads the backend's copies of the keyring, without authenticating them.
    pub async fn key_files(&self) -> Result<KeyFiles> {
        match self.storage() {
            Some(storage) => KeyFiles::read(&*storage.packs).await,
            None => Ok(KeyFiles::default()),
        }
    }
}
