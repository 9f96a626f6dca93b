//! Conditional writes on stores that implement them with quirks, or not at all.
//!
//! A conditional write succeeds only if the object does not exist yet (`If-None-Match`), or if it
//! still has the version tag that the writer read (`If-Match`). Otherwise the store responds with
//! HTTP 412.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use opendal::options::WriteOptions;

use super::bucket::Bucket;
use super::error::http_status::{NOT_IMPLEMENTED, PRECONDITION_FAILED};
use super::error::{is_briefly_throttled, status_of};
use super::store::{PROBE, Store, VersionTags};

/// The pause before an overwrite is repeated. GCS and R2 accept one write per second to a key.
const OVERWRITE_INTERVAL: Duration = Duration::from_millis(1100);
const OVERWRITE_RETRIES: usize = 3;

/// Returns whether the store overwrites an object in spite of `If-None-Match`, or says that it
/// lacks conditions. Any other error is left for later requests to report.
pub(super) async fn ignores_conditions(store: &Store) -> bool {
    if !store.conditional || store.tags == VersionTags::None {
        return false;
    }

    // The first write succeeds on any store if the probe object does not exist yet. The second one
    // must fail.
    for _ in 0..2 {
        let if_absent = WriteOptions { if_not_exists: true, ..WriteOptions::default() };
        if let Err(error) = store.small.write_options(PROBE, "probe\n", if_absent).await {
            return status_of(&error) == Some(NOT_IMPLEMENTED);
        }
    }
    true
}

impl Bucket {
    /// Writes a small object that may have been written a moment ago.
    pub(super) async fn overwrite(
        &self,
        key: &str,
        data: &Bytes,
        options: WriteOptions,
    ) -> opendal::Result<()> {
        let write = || self.store.small.write_options(key, data.clone(), options.clone());
        for _ in 0..OVERWRITE_RETRIES {
            match write().await {
                Err(error) if is_briefly_throttled(&error) => {
                    tokio::time::sleep(OVERWRITE_INTERVAL).await;
                }
                result => return result.map(drop),
            }
        }

        write().await.map(drop)
    }

    /// Replaces a small object if it still has the version `tag`.
    ///
    /// Ceph, and services built on it, compare `If-Match` with the `ETag` without its quotes. A
    /// rejected write is therefore repeated with the unquoted tag. If that succeeds, later writes
    /// send the unquoted tag at once.
    pub(super) async fn replace_if_unchanged(
        &self,
        key: &str,
        data: &Bytes,
        tag: &str,
    ) -> opendal::Result<()> {
        let tags = self.store.tags;
        let unquoted_tag = tag.trim_matches('"');
        let first_tag =
            if self.needs_unquoted_etags.load(Ordering::Relaxed) { unquoted_tag } else { tag };
        let written = self.overwrite(key, data, tags.write(first_tag.to_owned())).await;
        let is_rejected =
            written.as_ref().is_err_and(|error| status_of(error) == Some(PRECONDITION_FAILED));
        if first_tag == unquoted_tag || !is_rejected {
            return written;
        }

        // The quotes are to blame only if the object has not changed.
        if tags.of(&self.store.small.stat(key).await?).as_deref() != Some(tag) {
            return written;
        }

        self.overwrite(key, data, tags.write(unquoted_tag.to_owned())).await?;
        self.needs_unquoted_etags.store(true, Ordering::Relaxed);
        Ok(())
    }
}
