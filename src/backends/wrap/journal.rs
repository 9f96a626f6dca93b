//! Applies middleware to a backend's journal, in which it keeps recent changes.
//!
//! [`Operation`] has no variants for the journal. The middleware therefore sees a read as a `Get`,
//! and the other calls as the corresponding operations on names.

use async_trait::async_trait;
use bytes::Bytes;

use super::around::{Around, Wrapped};
use crate::error::{BackendError, ErrorKind, Result};
use crate::journal::vote::Voter;
use crate::journal::{JournalMode, JournalStore, RecordCipher};
use crate::operation::Operation;

impl<A> Wrapped<A> {
    fn inner_journal(&self) -> Result<&dyn JournalStore> {
        let unsupported =
            || BackendError::new(ErrorKind::Unsupported, "the backend has no journal");
        self.inner.journal().ok_or_else(unsupported)
    }
}

#[async_trait]
impl<A: Around> JournalStore for Wrapped<A> {
    fn mode(&self) -> JournalMode {
        self.inner.journal().map_or(JournalMode::Overwrite, JournalStore::mode)
    }

    fn voter(&self) -> Option<&dyn Voter> {
        self.inner.journal()?.voter()
    }

    fn takes_records(&self) -> bool {
        self.inner.journal().is_some_and(JournalStore::takes_records)
    }

    fn cipher(&self) -> Option<&dyn RecordCipher> {
        self.inner.journal()?.cipher()
    }

    async fn create_segment(&self, name: &str, data: Bytes) -> Result<bool> {
        let inner = self.inner_journal()?;
        let attempt = || inner.create_segment(name, data.clone());
        self.around.around(Operation::PutName, data.len() as u64, &attempt).await
    }

    async fn append_to_segment(
        &self,
        name: &str,
        offset: u64,
        data: Bytes,
        successor: &str,
    ) -> Result<bool> {
        let inner = self.inner_journal()?;
        let attempt = || inner.append_to_segment(name, offset, data.clone(), successor);
        self.around.around(Operation::PutName, data.len() as u64, &attempt).await
    }

    async fn read_segment(&self, name: &str, len: u64) -> Result<Option<Bytes>> {
        let inner = self.inner_journal()?;
        let read =
            self.around.around(Operation::Get, len, &|| inner.read_segment(name, len)).await?;
        Ok(read.map(|data| self.around.received(data)))
    }

    async fn list_segments(&self) -> Result<Vec<(String, u64)>> {
        let inner = self.inner_journal()?;
        self.around.around(Operation::Names, 0, &|| inner.list_segments()).await
    }

    async fn delete_segments(&self, names: &[String]) -> Result<()> {
        let inner = self.inner_journal()?;
        self.around.around(Operation::DeleteName, 0, &|| inner.delete_segments(names)).await
    }
}
