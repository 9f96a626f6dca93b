//! Verifies a whole pack, its structure and its blocks, from one download.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::backend::{PackBackend, index_error};
use crate::layout::pack::format::PackFormat;
use crate::layout::pack::label::{DecodedPack, Row};
use crate::layout::pack::store::{HeadState, PackStore, Tag};
use crate::layout::pack_layout::PackHealth;

impl PackBackend {
    /// See `PackLayout::verify_pack`.
    pub(in crate::layout::pack) async fn verify_whole(&self, name: &str) -> Result<PackHealth> {
        let Some(len) = self.index.length(name) else { return Ok(PackHealth::Damaged) };
        // A bad sector is damage even if its bytes were zeros, so it is not read around.
        let bytes = match self.pack_store.read(name, Some(0..len)).await {
            Ok(Some(bytes)) if bytes.len() as u64 == len => bytes,
            Err(error) if !matches!(error.kind, ErrorKind::Corrupt | ErrorKind::Invalid) => {
                return Err(error);
            }
            Ok(_) | Err(_) => return Ok(PackHealth::Damaged),
        };

        let downloaded =
            Downloaded { store: Arc::clone(&self.pack_store), name: name.to_owned(), bytes };
        let is_intact = match self.decode_from(&downloaded, name, len).await? {
            Some(pack) => self.has_intact_blocks(name, pack).await?,
            None => false,
        };
        if !is_intact {
            return Ok(PackHealth::Damaged);
        }

        match self.verify_structure(&downloaded, name, len).await {
            Ok(None) => Ok(PackHealth::Intact),
            Err(error) if error.kind != ErrorKind::Corrupt => Err(error),
            Ok(Some(_)) | Err(_) => Ok(PackHealth::WeakStructure),
        }
    }

    /// Returns whether `pack` has each live block that the index expects of `name`, intact and at
    /// the expected position.
    async fn has_intact_blocks(&self, name: &str, pack: DecodedPack) -> Result<bool> {
        let DecodedPack { bytes, label } = pack;
        if label.rows.len() != self.index.rows(name) {
            return Ok(false);
        }

        let mut live_rows: Vec<Row> = Vec::new();
        for (position, row) in (0..=u16::MAX).zip(label.rows) {
            if self.index.is_dead(name, position) {
                continue;
            }
            // The label alone proves nothing: it may be that of another pack of the same size.
            let locations = self.index.find_all(&row.cid).map_err(|error| index_error(&error))?;
            if !locations.iter().any(|found| found.pack == name && found.offset == row.offset) {
                return Ok(false);
            }
            live_rows.push(row);
        }

        let format = PackFormat::of(name);
        let hash = move || live_rows.iter().all(|row| format.block(&bytes, 0, row).is_some());
        tokio::task::spawn_blocking(hash).await.map_err(|error| {
            BackendError::new(ErrorKind::Other, format!("cannot verify {name}: {error}"))
        })
    }
}

/// A store that serves the reads of one pack from memory.
struct Downloaded {
    store: Arc<dyn PackStore>,
    name: String,
    bytes: Bytes,
}

#[async_trait]
impl PackStore for Downloaded {
    fn location(&self) -> String {
        self.store.location()
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        if name != self.name {
            return self.store.read(name, range).await;
        }
        let len = self.bytes.len() as u64;
        let Range { start, end } = range.unwrap_or(0..len);
        Ok(Some(self.bytes.slice(start.min(len) as usize..end.min(len) as usize)))
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.store.put(name, bytes).await
    }

    async fn length(&self, name: &str) -> Result<Option<u64>> {
        self.store.length(name).await
    }

    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>> {
        self.store.list(after, limit).await
    }

    async fn delete(&self, names: &[String]) -> Result<()> {
        self.store.delete(names).await
    }

    async fn head(&self, known: Option<&Tag>) -> Result<HeadState> {
        self.store.head(known).await
    }

    async fn swap(&self, expected: Option<&Tag>, head: Bytes) -> Result<bool> {
        self.store.swap(expected, head).await
    }

    fn hold(&self, bytes: u64) {
        self.store.hold(bytes);
    }

    async fn refuse_beyond_capacity(&self, additional_bytes: u64) -> Result<()> {
        self.store.refuse_beyond_capacity(additional_bytes).await
    }
}
