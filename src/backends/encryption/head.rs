//! Authenticates the pack head, and detects an older one that was put back.
//!
//! The head is signed, together with a *generation* that grows with each write. This machine
//! remembers the highest generation that it has seen, so an older head is recognised as a replay.
//!
//! A head that fails these checks is read as an empty one, under which every stored block is live.
//! That loses nothing: garbage collection deletes the dead blocks again.
//!
//! A signature counts only while its epoch is still accepted.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::age_keys::failure;
use super::session::{PLAINTEXT_EPOCH, Session};
use super::signed::Signed;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::pack::{HeadState, PackStore, Tag, empty_head};
use crate::layout::pack_layout::PackHealth;

/// The number of attempts to replace a head that other writers keep changing.
const SIGN_ATTEMPTS: usize = 8;

/// The signed content: the plain head, and a generation that reveals a replayed older head.
#[derive(Serialize, Deserialize)]
struct Body {
    generation: u64,
    head: String,
}

/// A head that has been checked.
struct CheckedHead {
    state: HeadState,
    /// Whether the head is authentic and signed with the current key.
    is_current: bool,
}

impl CheckedHead {
    fn outdated(state: HeadState) -> Self {
        Self { state, is_current: false }
    }
}

/// The pack store of an encrypted backend. Only the head is changed on its way through.
pub(super) struct AuthenticatedStore {
    pub session: Arc<Session>,
}

impl AuthenticatedStore {
    fn inner(&self) -> &dyn PackStore {
        &*self.session.storage.packs
    }

    /// Returns the purpose that the head is signed for. It has the backend's ID, so the head of
    /// another backend is not authentic here.
    fn purpose(&self) -> String {
        format!("head {}", self.session.storage.id)
    }

    /// Reads and authenticates the head. One that fails is reported, and read as empty.
    /// `known` is the tag of the version that the caller already has.
    async fn read_head(&self, known: Option<&Tag>) -> Result<CheckedHead> {
        let session = &self.session;
        session.ready().await?;

        // These are read before the head, so that a concurrent update does not make it look like
        // a replay.
        let known_generation = session.generation();
        let oldest_epoch = session.oldest_epoch();
        let (bytes, tag) = match self.inner().head(known).await? {
            HeadState::Is(bytes, tag) => (bytes, tag),
            HeadState::None if known_generation > 0 => {
                session.report_damage("the pack head is missing")?;
                return Ok(CheckedHead::outdated(HeadState::None));
            }
            other => return Ok(CheckedHead::outdated(other)),
        };

        let keys = session.keys();
        match Signed::decode(&bytes)? {
            Some(signed) if keys.find(&signed.key).is_none() => return Err(session.unknown_key()),
            Some(signed) if signed.is_authentic(&keys, &self.purpose(), oldest_epoch) => {
                let body: Body = serde_json::from_str(&signed.body).map_err(failure)?;
                if body.generation >= known_generation {
                    self.record_generation(body.generation)?;
                    let is_current = signed.key == session.key().id;
                    return Ok(CheckedHead {
                        state: HeadState::Is(body.head.into(), tag),
                        is_current,
                    });
                }
            }
            // An unsigned head is valid only while plaintext is accepted and no signed one was
            // seen.
            None if oldest_epoch == PLAINTEXT_EPOCH && known_generation == 0 => {
                return Ok(CheckedHead::outdated(HeadState::Is(bytes, tag)));
            }
            // The signature is wrong, or missing where one is required.
            _ => {}
        }

        session.report_damage("the pack head is damaged, forged or replayed")?;
        let empty = empty_head().map_err(failure)?;
        Ok(CheckedHead::outdated(HeadState::Is(empty.into(), tag)))
    }

    /// Saves `generation` if it is the highest that this machine has seen.
    fn record_generation(&self, generation: u64) -> Result<()> {
        if generation <= self.session.generation() {
            return Ok(());
        }
        self.session.update_state(|state| state.generation = state.generation.max(generation))
    }

    /// Rewrites the head unless it is authentic and signed with the current key.
    pub async fn sign(&self) -> Result<()> {
        for _ in 0..SIGN_ATTEMPTS {
            let checked = self.read_head(None).await?;
            if checked.is_current {
                return Ok(());
            }

            let (head, tag) = match checked.state {
                HeadState::Is(head, tag) => (head, Some(tag)),
                _ => (empty_head().map_err(failure)?.into(), None),
            };
            if self.swap(tag.as_ref(), head).await? {
                return Ok(());
            }
        }

        let text = format!("the pack head in {} keeps changing", self.location());
        Err(BackendError::new(ErrorKind::Other, text))
    }
}

#[async_trait]
impl PackStore for AuthenticatedStore {
    fn location(&self) -> String {
        self.inner().location()
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.inner().put(name, bytes).await
    }

    async fn put_provisionally(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.inner().put_provisionally(name, bytes).await
    }

    async fn is_provisional(&self, name: &str) -> Result<bool> {
        self.inner().is_provisional(name).await
    }

    async fn settle(&self, name: &str, health: PackHealth) -> Result<()> {
        self.inner().settle(name, health).await
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        self.inner().read(name, range).await
    }

    async fn length(&self, name: &str) -> Result<Option<u64>> {
        self.inner().length(name).await
    }

    fn page(&self) -> usize {
        self.inner().page()
    }

    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>> {
        self.inner().list(after, limit).await
    }

    async fn delete(&self, names: &[String]) -> Result<()> {
        self.inner().delete(names).await
    }

    async fn head(&self, known: Option<&Tag>) -> Result<HeadState> {
        self.read_head(known).await.map(|checked| checked.state)
    }

    async fn swap(&self, before: Option<&Tag>, head: Bytes) -> Result<bool> {
        let head = String::from_utf8(head.into()).map_err(failure)?;
        let body = Body { generation: self.session.generation() + 1, head };
        let signed = Signed::encode(&self.session.key(), &self.purpose(), &body)?;
        let swapped = self.inner().swap(before, signed.into()).await?;
        if swapped {
            self.record_generation(body.generation)?;
        }
        Ok(swapped)
    }

    async fn repair_marker(&self, min_format: u32) -> Result<bool> {
        self.inner().repair_marker(min_format).await
    }

    fn hold(&self, bytes: u64) {
        self.inner().hold(bytes);
    }

    async fn refuse_beyond_capacity(&self, additional_bytes: u64) -> Result<()> {
        self.inner().refuse_beyond_capacity(additional_bytes).await
    }
}
