//! Stores the votes with which a storage node fences the former leaders of a cluster.
//!
//! For each volume, the node keeps a [`Vote`]: the newest leadership term that it has accepted, and
//! the in-sync set. A leader sends its term with each change, and the node fences a former leader
//! by rejecting the change if it has accepted a newer term.
//!
//! A vote is stored as the file `vote.VOLUME.NUMBER` in the journal's folder. An update creates the
//! next number and then deletes the earlier ones, so a torn file always has an intact predecessor.

use std::collections::HashMap;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use cairnfs_base::types::VolumeId;
use serde_json::json;
use tokio::sync::{Mutex, RwLock};

use super::auth::role::require_role;
use super::error::{HttpError, HttpResult};
use super::state::SharedNode;
use crate::journal::vote::{InSyncSet, TERM_HEADER, Term, Vote};
use crate::peer::wire::Role;
use crate::{BackendError, ErrorKind, JournalStore};

/// The start of the name of every vote file.
pub(super) const PREFIX: &str = "vote.";
/// The number of cached votes at which the cache is cleared.
const MAX_CACHED_VOTES: usize = 1024;
/// The maximum size of an in-sync set in a request body.
const MAX_SET_BYTES: usize = 64 << 10;

/// The votes of one store, by volume.
#[derive(Default)]
pub(super) struct Votes {
    /// Read-locked while a leader's change runs. Accepting a new term takes the write lock, and so
    /// waits for the changes of the previous term.
    admission: RwLock<()>,
    /// Held while the files are read or written.
    file_access: Mutex<()>,
    cache: parking_lot::Mutex<HashMap<VolumeId, Vote>>,
}

fn file_name(volume: VolumeId, number: u64) -> String {
    format!("{PREFIX}{volume}.{number}")
}

/// A vote file in the journal's folder. The derived order is by number.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VoteFile {
    number: u64,
    len: u64,
}

/// The content of one volume's vote files.
struct StoredVotes {
    /// The newest intact vote.
    vote: Vote,
    /// The numbers of all the files, in descending order.
    numbers: Vec<u64>,
}

/// Lists the vote files of `volume`, the newest first.
async fn list_files(
    store: &dyn JournalStore,
    volume: VolumeId,
) -> Result<Vec<VoteFile>, BackendError> {
    let prefix = format!("{PREFIX}{volume}.");
    let mut files = Vec::new();
    for (name, len) in store.list_segments().await? {
        if let Some(suffix) = name.strip_prefix(&prefix)
            && let Ok(number) = suffix.parse()
        {
            files.push(VoteFile { number, len });
        }
    }
    files.sort_unstable_by(|a, b| b.cmp(a));
    Ok(files)
}

/// Stores `vote` as file `number`. Fails if that file exists.
async fn create_file(
    store: &dyn JournalStore,
    volume: VolumeId,
    number: u64,
    vote: &Vote,
) -> Result<(), BackendError> {
    let data = json!(vote).to_string().into();
    if store.create_segment(&file_name(volume, number), data).await? {
        Ok(())
    } else {
        Err(BackendError::invalid("another process serves this store too"))
    }
}

/// Reads the vote files of `volume`. Fails if one has held a vote, but none is intact.
async fn load(store: &dyn JournalStore, volume: VolumeId) -> Result<StoredVotes, BackendError> {
    let files = list_files(store, volume).await?;

    let numbers: Vec<u64> = files.iter().map(|file| file.number).collect();
    for VoteFile { number, len } in files {
        let bytes = store.read_segment(&file_name(volume, number), len).await?.unwrap_or_default();
        if let Ok(vote) = serde_json::from_slice(&bytes) {
            return Ok(StoredVotes { vote, numbers });
        }
    }

    // Number 0 is the empty state, which is written first and promises nothing.
    match numbers.first() {
        None | Some(0) => Ok(StoredVotes { vote: Vote::default(), numbers }),
        Some(number) => {
            let message = format!(
                "journal/{} is damaged, so this store cannot vote; serve an empty directory in its \
                 place, which the leader fills",
                file_name(volume, *number)
            );
            Err(BackendError::new(ErrorKind::Unavailable, message))
        }
    }
}

/// Reads the vote of a store that is not being served.
pub async fn stored_vote(store: &dyn JournalStore, volume: VolumeId) -> Result<Vote, BackendError> {
    Ok(load(store, volume).await?.vote)
}

/// Returns the HTTP 409 with which a former leader's request is refused.
fn fenced_error(vote: &Vote) -> HttpError {
    let message = format!("another leader has taken over this store, in epoch {}", vote.epoch());
    HttpError::new(StatusCode::CONFLICT, ErrorKind::Invalid, message)
}

impl Votes {
    /// Caches `vote` and returns it.
    fn cache_vote(&self, volume: VolumeId, vote: Vote) -> Vote {
        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED_VOTES {
            cache.clear();
        }
        cache.insert(volume, vote.clone());
        vote
    }

    /// Returns a volume's vote from the cache, or else from its files.
    async fn get(&self, store: &dyn JournalStore, volume: VolumeId) -> Result<Vote, BackendError> {
        if let Some(vote) = self.cache.lock().get(&volume) {
            return Ok(vote.clone());
        }
        let _file_access = self.file_access.lock().await;
        Ok(self.cache_vote(volume, load(store, volume).await?.vote))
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
        let current = self.get(store, volume).await?;
        let proposed = current.advanced(term, set).ok_or_else(|| fenced_error(&current))?;
        // A request that changes nothing needs no write.
        if proposed == current {
            return Ok(current);
        }

        // A new term waits for the changes that were admitted under the previous one.
        let _exclusive =
            if current.term == Some(*term) { None } else { Some(self.admission.write().await) };
        let _file_access = self.file_access.lock().await;
        // Another request may have changed the vote in the meantime, so read and check it again.
        let StoredVotes { vote: stored, mut numbers } = load(store, volume).await?;
        let vote = stored.advanced(term, set).ok_or_else(|| fenced_error(&stored))?;

        // Before the first real vote, write the empty state as file 0, replacing any torn copy. If
        // the first vote is then torn, it has an intact predecessor like every later one.
        if numbers.iter().all(|number| *number == 0) {
            store.delete_segments(&[file_name(volume, 0)]).await?;
            create_file(store, volume, 0, &stored).await?;
            numbers = vec![0];
        }

        let next_number = numbers.first().map_or(0, |newest| newest + 1);
        create_file(store, volume, next_number, &vote).await?;
        let vote = self.cache_vote(volume, vote);
        let obsolete_files: Vec<_> =
            numbers.into_iter().map(|number| file_name(volume, number)).collect();
        store.delete_segments(&obsolete_files).await?;
        Ok(vote)
    }
}

/// Returns the term that a request carries, or `None` if it has no term header.
fn request_term(headers: &HeaderMap) -> Result<Option<Term>, BackendError> {
    let term = headers.get(TERM_HEADER).map(|value| serde_json::from_slice(value.as_bytes()));
    term.transpose().map_err(|error| BackendError::invalid(format!("{TERM_HEADER}: {error}")))
}

/// Runs `work` in a task of its own, which keeps its locks if the client disconnects.
async fn run_detached<T: Send + 'static>(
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
    let term = request_term(headers)?;
    run_detached(async move {
        let Some(term) = term else { return Ok(change.await?) };
        let in_sync_set = None;
        node.votes.advance(node.journal()?, &term, in_sync_set).await?;
        // A newer term may have been accepted since `advance` returned, so check again under the
        // lock that keeps out the next one.
        let _admitted = node.votes.admission.read().await;
        let vote = node.votes.get(node.journal()?, term.volume).await?;
        if vote.admits(&term) { Ok(change.await?) } else { Err(fenced_error(&vote)) }
    })
    .await
}

/// `GET /v1/votes/VOLUME`: returns the volume's vote, usually from memory.
pub(super) async fn read(
    State(node): State<SharedNode>,
    Path(volume): Path<VolumeId>,
) -> HttpResult {
    Ok(Json(node.votes.get(node.journal()?, volume).await?).into_response())
}

/// `POST /v1/votes`: durably stores the request's term, and the in-sync set unless the body is
/// `null`.
pub(super) async fn advance(
    State(node): State<SharedNode>,
    Extension(role): Extension<Role>,
    headers: HeaderMap,
    body: Body,
) -> HttpResult {
    require_role(role, Role::Admin)?;
    let term = request_term(&headers)?
        .ok_or_else(|| BackendError::invalid(format!("the header {TERM_HEADER} is missing")))?;
    let body = node.read_body(body).await?;
    let set: Option<InSyncSet> = serde_json::from_slice(&body[..body.len().min(MAX_SET_BYTES)])
        .map_err(|error| BackendError::invalid(format!("invalid in-sync set: {error}")))?;
    let work = async move { node.votes.advance(node.journal()?, &term, set.as_ref()).await };
    Ok(Json(run_detached(work).await?).into_response())
}
