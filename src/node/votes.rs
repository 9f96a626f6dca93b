//! Stores the votes with which a storage node fences the former leaders of a cluster.
//!
//! For each volume, the node keeps a [`Vote`]: the newest leadership term that it has accepted, and
//! the in-sync set of stores. A leader sends its term with each change, and the node rejects the
//! change if it has accepted a newer term.
//!
//! A vote is stored as the file `vote.VOLUME.NUMBER` in the journal's folder. An update creates the
//! next number and then deletes the earlier ones, so a torn file always has an intact predecessor.

use std::collections::HashMap;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde_json::json;
use tokio::sync::{Mutex, RwLock};

use super::auth::role::require_role;
use super::error::{HttpError, HttpResult};
use super::state::SharedNode;
use crate::backends::journal::vote::{InSyncSet, TERM_HEADER, Term, Vote};
use crate::backends::peer::wire::Role;
use crate::backends::{BackendError, ErrorKind, JournalStore};
use crate::types::VolumeId;

/// The start of the name of every vote file.
pub(super) const PREFIX: &str = "vote.";
/// The number of cached votes at which the cache is cleared.
const MAX_CACHED: usize = 1024;
/// The maximum size of an in-sync set in a request body.
const MAX_SET_BYTES: usize = 64 << 10;

/// The votes of one store, by volume.
#[derive(Default)]
pub(super) struct Votes {
    /// Read-locked while a leader's change runs. Accepting a new term takes the write lock, and so
    /// waits for the changes of the previous term.
    admission: RwLock<()>,
    /// Held while the files are read or written.
    files: Mutex<()>,
    cache: parking_lot::Mutex<HashMap<VolumeId, Vote>>,
}

fn file_name(volume: VolumeId, number: u64) -> String {
    format!("{PREFIX}{volume}.{number}")
}

/// Returns the newest intact vote of `volume`, and the numbers of all its files in descending
/// order.
async fn load(
    store: &dyn JournalStore,
    volume: VolumeId,
) -> Result<(Vote, Vec<u64>), BackendError> {
    let prefix = format!("{PREFIX}{volume}.");
    let parse = |(name, len): (String, u64)| Some((name.strip_prefix(&prefix)?.parse().ok()?, len));
    let mut files: Vec<(u64, u64)> =
        store.list_segments().await?.into_iter().filter_map(parse).collect();
    files.sort_unstable_by(|a, b| b.cmp(a));

    let numbers: Vec<u64> = files.iter().map(|(number, _)| *number).collect();
    for (number, len) in files {
        let bytes = store.read_segment(&file_name(volume, number), len).await?.unwrap_or_default();
        if let Ok(vote) = serde_json::from_slice(&bytes) {
            return Ok((vote, numbers));
        }
    }

    // Number 0 is the empty state, which is written first and promises nothing.
    match numbers.first() {
        None | Some(0) => Ok((Vote::default(), numbers)),
        Some(number) => {
            let text = format!(
                "journal/{} is damaged, so this store cannot vote; serve an empty directory in its \
                 place, which the leader fills",
                file_name(volume, *number)
            );
            Err(BackendError::new(ErrorKind::Unavailable, text))
        }
    }
}

/// Reads the vote of a store that is not being served.
pub(crate) async fn stored_vote(
    store: &dyn JournalStore,
    volume: VolumeId,
) -> Result<Vote, BackendError> {
    Ok(load(store, volume).await?.0)
}

fn fenced(vote: &Vote) -> HttpError {
    let text = format!("another leader has taken over this store, in epoch {}", vote.epoch());
    HttpError::new(StatusCode::CONFLICT, ErrorKind::Invalid, text)
}

impl Votes {
    /// Caches `vote` and returns it.
    fn remember(&self, volume: VolumeId, vote: Vote) -> Vote {
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED {
            cache.clear();
        }
        cache.insert(volume, vote.clone());
        vote
    }

    async fn get(&self, store: &dyn JournalStore, volume: VolumeId) -> Result<Vote, BackendError> {
        if let Some(vote) = self.cache.lock().get(&volume) {
            return Ok(vote.clone());
        }
        let _files = self.files.lock().await;
        Ok(self.remember(volume, load(store, volume).await?.0))
    }

    /// Durably accepts `term`, and `set` if it is given, and returns the resulting vote. Fails with
    /// HTTP 409 if another leader has taken over.
    async fn advance(
        &self,
        store: &dyn JournalStore,
        term: &Term,
        set: Option<&InSyncSet>,
    ) -> Result<Vote, HttpError> {
        let volume = term.volume;
        let known = self.get(store, volume).await?;
        if known.advanced(term, set).ok_or_else(|| fenced(&known))? == known {
            return Ok(known);
        }

        // A new term waits for the changes that were admitted under the previous one.
        let _exclusive =
            if known.term == Some(*term) { None } else { Some(self.admission.write().await) };
        let _files = self.files.lock().await;
        let (stored, mut numbers) = load(store, volume).await?;
        let vote = stored.advanced(term, set).ok_or_else(|| fenced(&stored))?;
        let create = |number, vote: &Vote| {
            let data = json!(vote).to_string().into();
            async move {
                let is_new = store.create_segment(&file_name(volume, number), data).await?;
                if is_new {
                    Ok(())
                } else {
                    Err(BackendError::invalid("another process serves this store too"))
                }
            }
        };

        if numbers.iter().all(|number| *number == 0) {
            store.delete_segments(&[file_name(volume, 0)]).await?;
            create(0, &stored).await?;
            numbers = vec![0];
        }

        create(numbers.first().map_or(0, |last| last + 1), &vote).await?;
        let vote = self.remember(volume, vote);
        let earlier: Vec<_> = numbers.into_iter().map(|number| file_name(volume, number)).collect();
        store.delete_segments(&earlier).await?;
        Ok(vote)
    }
}

/// Returns the term that a request carries, or `None` if it has no term header.
fn term_of(headers: &HeaderMap) -> Result<Option<Term>, BackendError> {
    let term = headers.get(TERM_HEADER).map(|value| serde_json::from_slice(value.as_bytes()));
    term.transpose().map_err(|error| BackendError::invalid(format!("{TERM_HEADER}: {error}")))
}

/// Runs `work` in a task of its own, which keeps its locks if the client disconnects.
async fn detached<T: Send + 'static>(
    work: impl Future<Output = Result<T, HttpError>> + Send + 'static,
) -> Result<T, HttpError> {
    tokio::spawn(work)
        .await
        .map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?
}

/// Runs `change`, unless the request is from a former leader. A request without a term is always
/// allowed.
///
/// The caller must have read the request's body already. Otherwise a frozen client would delay the
/// next leader.
pub(super) async fn unless_fenced<T: Send + 'static>(
    node: SharedNode,
    headers: &HeaderMap,
    change: impl Future<Output = Result<T, BackendError>> + Send + 'static,
) -> Result<T, HttpError> {
    let term = term_of(headers)?;
    detached(async move {
        let Some(term) = term else { return Ok(change.await?) };
        node.votes.advance(node.journal()?, &term, None).await?;
        let _admitted = node.votes.admission.read().await;
        let vote = node.votes.get(node.journal()?, term.volume).await?;
        if vote.admits(&term) { Ok(change.await?) } else { Err(fenced(&vote)) }
    })
    .await
}

/// `GET /v1/votes/VOLUME`: returns the volume's state, usually from memory.
pub(super) async fn read(
    State(node): State<SharedNode>,
    Path(volume): Path<VolumeId>,
) -> HttpResult {
    Ok(Json(node.votes.get(node.journal()?, volume).await?).into_response())
}

/// `POST /v1/votes`: durably stores the request's term, and the in-sync set unless the body is `null`.
pub(super) async fn advance(
    State(node): State<SharedNode>,
    Extension(role): Extension<Role>,
    headers: HeaderMap,
    body: Body,
) -> HttpResult {
    require_role(role, Role::Admin)?;
    let term = term_of(&headers)?
        .ok_or_else(|| BackendError::invalid(format!("the header {TERM_HEADER} is missing")))?;
    let body = node.body(body).await?;
    let set: Option<InSyncSet> = serde_json::from_slice(&body[..body.len().min(MAX_SET_BYTES)])
        .map_err(|error| BackendError::invalid(format!("invalid in-sync set: {error}")))?;
    let work = async move { node.votes.advance(node.journal()?, &term, set.as_ref()).await };
    Ok(Json(detached(work).await?).into_response())
}
