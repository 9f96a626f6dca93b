//! Tries the requests that a backend makes only under load, during GC or after a fault.
//!
//! A store can pass an ordinary probe and still fail at a large upload or a batch deletion, or
//! accept a damaged upload. Each trial makes one such request with scratch objects, so that the
//! defect shows before real data depends on it.

use bytes::Bytes;
use uuid::Uuid;

use super::bucket::Bucket;
use super::packs::is_missing;
use super::transport::checksums::with_damage;
use crate::backend::Trial;
use crate::error::{BackendError, ErrorKind, Result};
use crate::notice::Topic;

fn scratch_key() -> String {
    format!("tmp/test-{}", Uuid::new_v4())
}

impl Bucket {
    /// Runs one trial, and fails if the store does not pass it. Returns `false` if the trial does
    /// not apply to this store.
    pub(super) async fn run_trial(&self, trial: Trial) -> Result<bool> {
        match trial {
            // Each write to a blockchain store costs a fee.
            _ if self.store.is_on_chain => Ok(false),
            _ if self.store.is_filesystem => Ok(false),
            Trial::FullPack(0) => Ok(false),
            Trial::FullPack(bytes) => self.try_large_upload(bytes).await.map(|()| true),
            Trial::BatchDelete => self.try_batch_deletion().await.map(|()| true),
            Trial::WrongChecksum if !self.store.sends_checksums => Ok(false),
            Trial::WrongChecksum => self.try_damaged_upload().await.map(|()| true),
        }
    }

    fn defect_error(&self, problem: &str) -> BackendError {
        BackendError::new(
            ErrorKind::Corrupt,
            format!("{} {problem}", self.store.description.location),
        )
    }

    /// Returns the length of the object at `key`, or `None` if it does not exist.
    async fn scratch_length(&self, key: &str) -> Result<Option<u64>> {
        match self.store.small.stat(key).await {
            Ok(metadata) => Ok(Some(metadata.content_length())),
            Err(error) if is_missing(&error) => Ok(None),
            Err(error) => Err(self.fail("look for a test object in", error)),
        }
    }

    async fn remove_scratch(&self, keys: Vec<String>) -> Result<()> {
        match self.remove(keys).await {
            Err(error) if is_missing(&error) => self.check().await,
            result => result.map_err(|error| self.fail("delete test objects from", error)),
        }
    }

    /// Checks that the store keeps all of an object of `bytes` bytes.
    async fn try_large_upload(&self, bytes: usize) -> Result<()> {
        let key = scratch_key();
        let written = self.store.small.write(&key, vec![0; bytes]).await;
        written.map_err(|error| self.fail_to_write("a pack of full size", error))?;
        let stored_len = self.scratch_length(&key).await;
        self.remove_scratch(vec![key]).await?;
        if stored_len? == Some(bytes as u64) {
            Ok(())
        } else {
            Err(self.defect_error("has truncated a pack"))
        }
    }

    /// Checks that a batch deletion removes an existing object and tolerates absent keys. GC relies
    /// on the latter when it repeats a deletion.
    async fn try_batch_deletion(&self) -> Result<()> {
        let key = scratch_key();
        let written = self.store.small.write(&key, "test\n").await;
        written.map_err(|error| self.fail_to_write("a test object", error))?;
        self.remove_scratch(vec![scratch_key(), key.clone()]).await?;
        self.remove_scratch(vec![scratch_key(), scratch_key()]).await?;
        match self.scratch_length(&key).await? {
            None => Ok(()),
            Some(_) => Err(self.defect_error("keeps an object that was deleted in a batch")),
        }
    }

    /// Uploads an object that does not match its checksum, and raises a notice if the store accepts
    /// it.
    async fn try_damaged_upload(&self) -> Result<()> {
        let key = scratch_key();
        let data = Bytes::from_static(b"test\n");
        let written = with_damage(self.store.small.write(&key, data).into_future()).await;
        match written.map_err(|error| self.fail_to_write("a test object", error)) {
            Ok(_) => {
                let text = "the store accepts an upload that does not match its checksum, so \
                            damage in transit can lose the latest synced changes";
                self.store.notices.raise(Topic::UncheckedUploads, text);
            }
            // Stores reject a wrong checksum with various error codes. This store has just accepted
            // intact uploads, so the damage must be the cause.
            Err(error) if matches!(error.kind, ErrorKind::Corrupt | ErrorKind::Invalid) => {}
            Err(error) => return Err(error),
        }

        self.remove_scratch(vec![key]).await
    }
}
