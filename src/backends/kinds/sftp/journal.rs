//! The journal of an SFTP backend: one file per segment.

use async_trait::async_trait;
use bytes::Bytes;

use super::backend::SftpBackend;
use super::folder::Folder;
use crate::backends::error::BackendError;
use crate::backends::journal::{FOLDER, JournalMode, JournalStore};

fn folder(backend: &SftpBackend) -> Folder<'_> {
    Folder { remote: &backend.remote, name: FOLDER }
}

#[async_trait]
impl JournalStore for SftpBackend {
    fn mode(&self) -> JournalMode {
        JournalMode::Overwrite
    }

    async fn create_segment(&self, name: &str, data: Bytes) -> Result<bool, BackendError> {
        self.refuse_writes()?;
        folder(self).put(name, &data).await.map(|()| true)
    }

    async fn read_segment(&self, name: &str, len: u64) -> Result<Option<Bytes>, BackendError> {
        folder(self).read(name, None, len).await
    }

    async fn list_segments(&self) -> Result<Vec<(String, u64)>, BackendError> {
        folder(self).list().await
    }

    async fn delete_segments(&self, names: &[String]) -> Result<(), BackendError> {
        self.refuse_writes()?;
        folder(self).delete(names).await
    }
}
