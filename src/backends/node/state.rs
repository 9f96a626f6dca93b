//! The state of a storage node: its store and the limits on request bodies.
//!
//! A node's *store* is the one backend that it serves. The store's journal holds segments of its
//! clients' write-ahead logs, and the votes of a cluster's leader elections.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::http::StatusCode;
use tokio::sync::{RwLock, Semaphore};
use uuid::Uuid;

use super::error::HttpError;
use super::votes::Votes;
use crate::peer::wire::BODY_MAX;
use crate::{Backend, BackendError, ErrorKind, JournalStore};

/// Maximum number of request bodies received concurrently. Each is buffered in memory.
const MAX_CONCURRENT_BODIES: usize = 8;

/// Maximum number of small request bodies received concurrently. They have a separate limit, so
/// that the stalled uploads of a frozen leader cannot delay the election of the next one.
const MAX_SMALL_BODIES: usize = 64;
/// The largest declared length at which a request body counts as small.
const SMALL_BODY_BYTES: u64 = 1 << 20;
/// Time limit for receiving a request body.
const BODY_DEADLINE: Duration = Duration::from_mins(2);

/// The store that a node serves.
pub(super) struct Node {
    pub(super) backend: Arc<dyn Backend>,
    /// The store's ID, by which clients tell it from other stores.
    pub(super) store: Uuid,
    /// Read-locked while a journal segment is written, and write-locked while the segments are
    /// listed, so that a listing never shows a partial segment.
    pub(super) segment_writes: RwLock<()>,
    /// The state of the leader elections that this store takes part in.
    pub(super) votes: Votes,
    body_permits: Semaphore,
    small_body_permits: Semaphore,
}

pub(super) type SharedNode = Arc<Node>;

impl Node {
    /// Creates a node for `backend`.
    ///
    /// # Errors
    /// Returns `Unsupported` if the store has no ID, because clients could not distinguish it from
    /// another store.
    pub(super) fn new(backend: Arc<dyn Backend>) -> Result<SharedNode, BackendError> {
        let Some(store) = backend.id() else {
            let message = format!(
                "{} cannot be served: name a directory, archives (car:///path, parquet:///path) or a bucket",
                backend.location()
            );
            return Err(BackendError::new(ErrorKind::Unsupported, message));
        };

        Ok(Arc::new(Self {
            backend,
            store,
            segment_writes: RwLock::default(),
            votes: Votes::default(),
            small_body_permits: Semaphore::new(MAX_SMALL_BODIES),
            body_permits: Semaphore::new(MAX_CONCURRENT_BODIES),
        }))
    }

    /// Returns the store's journal. Fails with `Unsupported` if it has none, or an encrypted one.
    pub(super) fn journal(&self) -> Result<&dyn JournalStore, BackendError> {
        // The node cannot apply its own store's encryption to a client's segments.
        let unencrypted = self.backend.journal().filter(|journal| journal.cipher().is_none());
        unencrypted
            .ok_or_else(|| BackendError::new(ErrorKind::Unsupported, "the store has no journal"))
    }

    /// Reads a whole request body, subject to the concurrency, size and time limits.
    pub(super) async fn read_body(&self, body: Body) -> Result<Bytes, HttpError> {
        let is_small = body.size_hint().upper().is_some_and(|len| len <= SMALL_BODY_BYTES);
        let permits = if is_small { &self.small_body_permits } else { &self.body_permits };
        let _permit = permits.acquire().await.map_err(|closed| {
            HttpError::from(BackendError::new(ErrorKind::Unavailable, closed.to_string()))
        })?;
        match tokio::time::timeout(BODY_DEADLINE, to_bytes(body, BODY_MAX)).await {
            Ok(Ok(bytes)) => Ok(bytes),
            Ok(Err(error)) => {
                let message = format!(
                    "the request body is truncated or longer than {BODY_MAX} bytes: {error}"
                );
                Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, ErrorKind::Invalid, message))
            }
            Err(_) => {
                let message = "timed out reading the request body";
                Err(HttpError::new(StatusCode::REQUEST_TIMEOUT, ErrorKind::Timeout, message))
            }
        }
    }
}
