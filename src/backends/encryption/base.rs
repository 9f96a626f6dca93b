//! Encrypts the names and the journal of a backend.
//!
//! An encrypted backend has two layers. The *pack layout* on top stores blocks in encrypted
//! archives. [`EncryptedBase`], below it, handles the rest: the names and the segments of the
//! journal.
//!
//! This layer stores no block. Requests for blocks would show their CIDs to the provider, so they
//! are passed on only while a conversion is unfinished.
//!
//! After a key rotation, the data is rewritten with the new key, and only then are the older epochs
//! rejected.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid};
use tokio::sync::RwLock;
use uuid::Uuid;

use super::head::AuthenticatedStore;
use super::journal::{self, EnvelopeWriter};
use super::names;
use super::session::Session;
use crate::backend::{Backend, Capabilities, ListPage, ObjectService, Presence, Usage};
use crate::check;
use crate::error::{BackendError, ErrorKind, Result};
use crate::journal::{JournalMode, JournalStore, RecordCipher};
use crate::layout::pack::encoded::age_payload::{Identity, Recipient};
use crate::layout::pack::encoded::encoding::PackEncryption;

/// Names that one step of a conversion rewrites.
const NAMES_PER_STEP: usize = 16;

/// Publishing never lowers the oldest accepted epoch, so this value leaves it unchanged.
const KEEP_OLDEST_EPOCH: u32 = 0;
/// The lengths of the journal objects that can hold records. A shorter object is a *fence*, which
/// only stops a former writer, and a longer one is never read.
const SEGMENT_BYTES: Range<u64> = 8..128 << 20;

/// The inner backend of an encrypted [`Backend`]. It encrypts the values of names and the journal's
/// records, and supplies the keys for packs.
pub(super) struct EncryptedBase {
    session: Arc<Session>,
    envelopes: EnvelopeWriter,
    /// Held exclusively to rewrite names, so that none is brought back after its deletion.
    names_lock: RwLock<()>,
}

impl EncryptedBase {
    pub fn new(session: Arc<Session>, compress: bool) -> Self {
        // On a local disk, compressing a short-lived record takes longer than writing it.
        let is_local =
            session.storage.base.journal().is_some_and(|store| store.mode() == JournalMode::Append);
        Self {
            session,
            envelopes: EnvelopeWriter::new(compress && !is_local),
            names_lock: RwLock::default(),
        }
    }

    fn base(&self) -> &dyn Backend {
        &*self.session.storage.base
    }

    /// Returns the storage of unencrypted blocks, if a conversion is unfinished.
    async fn plaintext_store(&self) -> Result<Option<&dyn Backend>> {
        self.session.ready().await?;
        Ok(if self.session.accepts_plaintext() { self.unencrypted_blocks() } else { None })
    }

    fn check_writable(&self) -> Result<()> {
        if !self.base().capabilities().read_only {
            return Ok(());
        }
        Err(BackendError::new(ErrorKind::ReadOnly, format!("{} is read-only", self.location())))
    }

    /// Returns the journal of the underlying backend, after loading the keys.
    async fn journal_store(&self) -> Result<&dyn JournalStore> {
        self.session.ready().await?;
        let unsupported =
            || BackendError::new(ErrorKind::Unsupported, "the backend has no journal");
        self.base().journal().ok_or_else(unsupported)
    }

    /// Rewrites some names with the current key. Returns whether there were any.
    async fn reencrypt_names(&self) -> Result<bool> {
        let session = &self.session;
        let keys = session.keys();
        let key = session.key();
        let oldest_epoch = session.oldest_epoch();
        if oldest_epoch >= key.number {
            return Ok(false);
        }

        let _exclusive = self.names_lock.write().await;
        let mut outdated = Vec::new();
        for (name, value) in session.storage.names("").await? {
            if let Some(decrypted) = names::decrypt(&keys, oldest_epoch, &name, &value)
                && decrypted.key_id != key.id
            {
                outdated.push((name, decrypted.target));
            }
        }

        for (name, target) in outdated.iter().take(NAMES_PER_STEP) {
            session.storage.put_name(name, &names::encrypt(&key, name, target)?).await?;
        }
        Ok(!outdated.is_empty())
    }

    /// Returns whether the journal holds records that are not encrypted with the key of this ID.
    async fn has_outdated_segment(&self, key_id: &str) -> Result<bool> {
        let Some(store) = self.base().journal() else { return Ok(false) };
        for (name, len) in store.list_segments().await? {
            if SEGMENT_BYTES.contains(&len)
                && let Some(segment) = store.read_segment(&name, len).await?
                && journal::is_outdated(&segment, key_id)
            {
                return Ok(true);
            }
        }

        Ok(false)
    }
}

#[async_trait]
impl Backend for EncryptedBase {
    fn kind(&self) -> &'static str {
        self.base().kind()
    }

    fn location(&self) -> String {
        self.base().location()
    }

    fn id(&self) -> Option<Uuid> {
        self.base().id()
    }

    fn capabilities(&self) -> Capabilities {
        // A service cannot check that ciphertext holds the block.
        Capabilities { verifies: false, range_reads: true, ..self.base().capabilities() }
    }

    /// Always fails. The pack layout above passes on only the blocks that it cannot store itself.
    async fn put(&self, block: &Block) -> Result<()> {
        self.check_writable()?;
        let text = format!(
            "{} has an unsupported hash function or codec; encrypted backends need a 256-bit digest",
            block.cid
        );
        Err(BackendError::new(ErrorKind::Invalid, text))
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes> {
        let Some(store) = self.plaintext_store().await? else {
            let text = format!("{} has no block {cid}", self.location());
            return Err(BackendError::new(ErrorKind::NotFound, text));
        };
        store.get(cid, range).await
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        match self.plaintext_store().await? {
            Some(store) => store.presence(cids).await,
            None => Ok(vec![Presence::Absent; cids.len()]),
        }
    }

    /// Even during a conversion, the CIDs of new data are not sent.
    async fn presence_for_upload(&self, cids: &[Cid]) -> Result<Vec<Presence>> {
        Ok(vec![Presence::Absent; cids.len()])
    }

    async fn delete(&self, cid: &Cid) -> Result<()> {
        self.delete_many(std::slice::from_ref(cid)).await
    }

    async fn delete_many(&self, cids: &[Cid]) -> Result<()> {
        self.check_writable()?;
        match self.plaintext_store().await? {
            Some(store) => store.delete_many(cids).await,
            None => Ok(()),
        }
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage> {
        match self.plaintext_store().await? {
            Some(store) => store.list(from, limit).await,
            None => Ok(ListPage::default()),
        }
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<()> {
        check::name(name)?;
        self.session.ready().await?;
        let _shared = self.names_lock.read().await;
        self.session.storage.put_name(name, &names::encrypt(&self.session.key(), name, cid)?).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        self.session.ready().await?;
        let oldest_epoch = self.session.oldest_epoch();
        let mut entries = self.session.storage.names(prefix).await?;
        let keys = self.session.keys();
        for (name, value) in &mut entries {
            if let Some(decrypted) = names::decrypt(&keys, oldest_epoch, name, value) {
                *value = decrypted.target;
            } else {
                // As on any backend, an unreadable name stays listed, with a placeholder CID.
                self.session.note_unknown_key();
                *value = cid::of_nothing();
            }
        }

        self.session.refuse_if_rotated().await?;
        Ok(entries)
    }

    async fn delete_name(&self, name: &str) -> Result<()> {
        self.session.ready().await?;
        let _shared = self.names_lock.read().await;
        self.session.storage.delete_name(name).await
    }

    async fn usage(&self) -> Result<Usage> {
        self.session.ready().await?;
        self.session.refuse_if_rotated().await?;
        self.session.follow_rotation().await?;
        self.base().usage().await
    }

    async fn probe(&self) -> Result<()> {
        self.base().probe().await?;
        self.session.ready().await?;
        self.session.refuse_if_rotated().await
    }

    /// Brings the key files, the head and the names up to date, in that order.
    async fn compact(&self) -> Result<bool> {
        self.session.ready().await?;
        self.session.publish(KEEP_OLDEST_EPOCH).await?;
        AuthenticatedStore { session: Arc::clone(&self.session) }.sign().await?;
        self.session.update_state(|state| state.needs_repair = false)?;
        Ok(self.reencrypt_names().await? || self.base().compact().await?)
    }

    fn journal(&self) -> Option<&dyn JournalStore> {
        self.base().journal().map(|_| self as &dyn JournalStore)
    }

    fn object_service(&self) -> Option<&dyn ObjectService> {
        self.base().object_service()
    }
}

#[async_trait]
impl PackEncryption for EncryptedBase {
    fn recipient(&self) -> (String, Recipient) {
        let key = self.session.key();
        (key.id.clone(), key.recipient(self.session.uses_post_quantum()))
    }

    fn identities(&self, key: &str) -> Vec<Identity> {
        self.session.keys().find(key).map(|key| key.identities()).unwrap_or_default()
    }

    fn unencrypted_blocks(&self) -> Option<&dyn Backend> {
        self.session.storage.ipfs.is_none().then(|| self.base())
    }

    /// Stops accepting older epochs, now that all blocks are encrypted with the key `id`. This
    /// waits for a later call if there has been another rotation, or if the journal still needs old
    /// keys.
    async fn blocks_converted(&self, id: &str) -> Result<()> {
        let key = self.session.key();
        let was_rotated_again = key.id != id;
        if was_rotated_again || self.session.oldest_epoch() >= key.number {
            return Ok(());
        }
        if self.has_outdated_segment(id).await? {
            return Ok(());
        }
        self.session.publish(key.number).await
    }
}

impl RecordCipher for EncryptedBase {
    fn encrypt(&self, records: &[u8]) -> Result<Vec<u8>> {
        self.envelopes.encrypt(&self.session, records)
    }

    fn prepare(&self) {
        self.envelopes.prepare(&self.session);
    }

    fn decrypt(&self, bytes: &[u8]) -> Option<(Vec<u8>, usize)> {
        journal::decrypt(&self.session, bytes)
    }

    fn accepts_plaintext(&self) -> bool {
        self.session.accepts_plaintext()
    }
}

#[async_trait]
impl JournalStore for EncryptedBase {
    fn mode(&self) -> JournalMode {
        self.base().journal().map_or(JournalMode::Overwrite, JournalStore::mode)
    }

    fn takes_records(&self) -> bool {
        self.base().journal().is_some_and(JournalStore::takes_records)
    }

    fn cipher(&self) -> Option<&dyn RecordCipher> {
        Some(self)
    }

    async fn create_segment(&self, name: &str, data: Bytes) -> Result<bool> {
        self.journal_store().await?.create_segment(name, data).await
    }

    async fn append_to_segment(
        &self,
        name: &str,
        offset: u64,
        data: Bytes,
        successor: &str,
    ) -> Result<bool> {
        self.journal_store().await?.append_to_segment(name, offset, data, successor).await
    }

    async fn read_segment(&self, name: &str, len: u64) -> Result<Option<Bytes>> {
        self.journal_store().await?.read_segment(name, len).await
    }

    async fn list_segments(&self) -> Result<Vec<(String, u64)>> {
        self.session.refuse_if_rotated().await?;
        self.journal_store().await?.list_segments().await
    }

    async fn delete_segments(&self, names: &[String]) -> Result<()> {
        self.journal_store().await?.delete_segments(names).await
    }
}
