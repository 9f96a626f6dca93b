//! The journal of an object store.
//!
//! Each segment is one object, written with one conditional PUT. It uses the default storage class,
//! because it is deleted within minutes.

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use opendal::options::{ReadOptions, WriteOptions};

use super::backend::ObjectBackend;
use super::error::http_status::NOT_IMPLEMENTED;
use super::error::{already_exists, status_of};
use super::packs::{READ_PART_BYTES, is_missing};
use super::store::VersionTags;
use crate::error::Result;
use crate::journal::{FOLDER, JournalMode, JournalStore};

fn segment_key(name: &str) -> String {
    format!("{FOLDER}/{name}")
}

#[async_trait]
impl JournalStore for ObjectBackend {
    fn mode(&self) -> JournalMode {
        if self.bucket.is_conditional() && self.bucket.store.tags != VersionTags::None {
            JournalMode::Exclusive
        } else {
            JournalMode::Overwrite
        }
    }

    async fn create_segment(&self, name: &str, data: Bytes) -> Result<bool> {
        self.refuse_writes()?;
        let bucket = &self.bucket;
        let key = segment_key(name);
        let fail = |error| bucket.fail_to_write("the journal", error);
        if bucket.is_conditional() {
            let if_absent = WriteOptions { if_not_exists: true, ..WriteOptions::default() };
            match bucket.overwrite(&key, &data, if_absent).await {
                Ok(()) => return Ok(true),
                Err(error) if already_exists(&error) => return Ok(false),
                Err(error) if status_of(&error) == Some(NOT_IMPLEMENTED) => {
                    bucket.disable_conditions();
                }
                Err(error) => return Err(fail(error)),
            }
        }

        // Without conditional writes, an existing segment cannot be detected and is overwritten.
        bucket.store.small.write(&key, data).await.map_err(fail)?;
        Ok(true)
    }

    async fn read_segment(&self, name: &str, len: u64) -> Result<Option<Bytes>> {
        let key = segment_key(name);
        let mut data = Vec::new();
        // Responses are limited in size, so a large segment is read in parts.
        for start in (0..len).step_by(READ_PART_BYTES as usize) {
            let mut options = ReadOptions::default();
            if len > READ_PART_BYTES {
                options.range = (start..len.min(start + READ_PART_BYTES)).into();
            }

            match self.bucket.store.small.read_options(&key, options).await {
                Ok(part) => data.extend_from_slice(&part.to_bytes()),
                Err(error) if is_missing(&error) => {
                    // A deleted bucket produces the same response.
                    self.bucket.check().await?;
                    return Ok(None);
                }
                Err(error) => return Err(self.bucket.fail("read the journal of", error)),
            }
        }

        Ok(Some(data.into()))
    }

    async fn list_segments(&self) -> Result<Vec<(String, u64)>> {
        let fail = |error| self.bucket.fail("list the journal of", error);
        let mut lister = self.bucket.store.small.lister(&segment_key("")).await.map_err(fail)?;
        let mut segments = Vec::new();
        while let Some(entry) = lister.try_next().await.map_err(fail)? {
            if entry.metadata().is_file() {
                segments.push((entry.name().to_owned(), entry.metadata().content_length()));
            }
        }
        self.bucket.check_marker_if_filesystem().await?;
        Ok(segments)
    }

    async fn delete_segments(&self, names: &[String]) -> Result<()> {
        self.refuse_writes()?;
        self.bucket.check_marker_if_filesystem().await?;
        let keys = names.iter().map(|name| segment_key(name)).collect();
        match self.bucket.remove(keys).await {
            // A missing segment counts as deleted, but a missing bucket is an error.
            Err(error) if is_missing(&error) => self.bucket.check().await,
            result => result.map_err(|error| self.bucket.fail("trim the journal of", error)),
        }
    }
}
