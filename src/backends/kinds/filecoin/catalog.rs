//! [`Catalog`]: a local index from object keys to the pieces that store them.
//!
//! A Filecoin backend is one data set with a storage provider, and stores each object as one piece
//! of it. The blockchain ("the chain") lists the pieces of a data set by ID and CID, but an
//! object's key is only in the header of its piece. The catalog combines both, and tracks the
//! transactions that the chain does not show yet. It makes no requests itself: `data_set` fetches
//! the listings and headers, and records them here.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_base::runtime::replace_file;
use cairnfs_base::types::Cid;
use cairnfs_base::types::cid::sha256;
use parking_lot::{Mutex, MutexGuard};
use quick_cache::sync::Cache;

use super::chain::ActivePiece;

/// The number of new keys at which the cache file is rewritten.
const UNSAVED_MAX: usize = 32;
const SMALL_PIECES_CACHED: usize = 1024;
/// A transaction that is neither confirmed nor rejected after this time is sent again.
const SUBMISSION_TTL: Duration = Duration::from_mins(20);

/// A transaction that adds a piece, from its request until the chain lists the piece.
pub(super) struct Submission {
    /// The path at which the provider reports the transaction's status.
    pub status_path: String,
    /// The lowest ID that the new piece can have. An older piece may have the same CID.
    pub first_id: u64,
    pub sent_at: Instant,
    /// Set once the chain lists the piece.
    pub is_confirmed: AtomicBool,
}

/// This process's view of a data set. Pieces are identified by their ID on the chain, which rises
/// with each piece that is added.
#[derive(Default)]
pub(super) struct CatalogState {
    /// The data set's ID, once it has been found on the chain.
    pub data_set: Option<u64>,
    /// The status path of the data set's creation, until the provider has registered it.
    pub creation_status_path: Option<String>,
    /// The ID after the last piece that was listed.
    pub next_id: u64,
    /// When the last update from the chain started.
    pub updated_at: Option<Instant>,
    /// When the last full listing started.
    pub fully_listed_at: Option<Instant>,
    /// The active pieces whose removal is not scheduled.
    pieces: BTreeMap<u64, Cid>,
    /// The pieces whose removal the chain has scheduled.
    scheduled_removals: HashSet<u64>,
    /// The pieces that this process has asked the provider to remove, and when.
    removal_requests: HashMap<u64, Instant>,
    /// The object key in the header of each piece.
    keys: HashMap<Cid, String>,
    /// The number of keys recorded since the cache file was written.
    unsaved_keys: usize,
    /// The pieces whose header the provider does not serve intact.
    pub unreadable_pieces: HashSet<Cid>,
    /// The pieces that are not in `objects` yet.
    unindexed_ids: BTreeSet<u64>,
    /// The IDs of the pieces of each key. The highest one holds the current value.
    objects: BTreeMap<String, BTreeSet<u64>>,
    /// The unconfirmed transactions, by the piece that they add.
    submissions: HashMap<Cid, Arc<Submission>>,
}

impl CatalogState {
    /// Applies a listing of the pieces from ID `start` on, and confirms the submissions whose
    /// pieces it contains. A listing from 0 is complete, and replaces the earlier ones.
    pub fn update(&mut self, start: u64, listing: &[ActivePiece], scheduled_removals: Vec<u64>) {
        if start == 0 {
            self.reset_for_full_listing(listing);
        }

        self.next_id = listing.last().map_or(start, |piece| piece.id.saturating_add(1));
        for id in scheduled_removals {
            self.scheduled_removals.insert(id);
            self.forget(id);
        }

        for &ActivePiece { id, cid } in listing {
            self.confirm_submission(id, &cid);
            if !self.scheduled_removals.contains(&id) {
                self.pieces.insert(id, cid);
                self.unindexed_ids.insert(id);
            }
        }
        self.submissions.retain(|_, submission| submission.sent_at.elapsed() < SUBMISSION_TTL);
    }

    /// Confirms and removes the submission of `cid`, unless piece `id` predates that submission.
    fn confirm_submission(&mut self, id: u64, cid: &Cid) {
        let is_submitted_piece =
            self.submissions.get(cid).is_some_and(|submission| submission.first_id <= id);
        if is_submitted_piece && let Some(submission) = self.submissions.remove(cid) {
            submission.is_confirmed.store(true, Ordering::Release);
        }
    }

    /// Empties the index of pieces, and drops the records of pieces that `listing` no longer has.
    /// The keys of the other pieces are kept, because reading one costs a request.
    fn reset_for_full_listing(&mut self, listing: &[ActivePiece]) {
        let ids: HashSet<u64> = listing.iter().map(|piece| piece.id).collect();
        let cids: HashSet<Cid> = listing.iter().map(|piece| piece.cid).collect();
        self.scheduled_removals.retain(|id| ids.contains(id));
        self.removal_requests.retain(|id, _| ids.contains(id));
        self.keys.retain(|cid, _| cids.contains(cid) || self.submissions.contains_key(cid));
        self.pieces.clear();
        self.objects.clear();
        self.unindexed_ids.clear();
        self.unreadable_pieces.clear();
    }

    /// Removes a piece from the index, and its key too if no other piece has it.
    fn forget(&mut self, id: u64) {
        self.unindexed_ids.remove(&id);
        self.removal_requests.remove(&id);

        let Some(cid) = self.pieces.remove(&id) else { return };
        let Some(key) = self.keys.get(&cid) else { return };
        let Some(ids) = self.objects.get_mut(key) else { return };
        if ids.remove(&id) && ids.is_empty() {
            self.objects.remove(key);
        }
    }

    /// Records the object key in the header of `piece`.
    pub fn record_key(&mut self, piece: Cid, key: String) {
        if self.keys.insert(piece, key).is_none() {
            self.unsaved_keys += 1;
        }
    }

    /// Adds the pieces whose keys are known to the index of objects. Returns the pieces whose
    /// headers must still be read.
    pub fn index_pieces(&mut self) -> Vec<Cid> {
        let mut unread_headers = Vec::new();
        self.unindexed_ids.retain(|id| {
            let Some(cid) = self.pieces.get(id) else { return false };
            if let Some(key) = self.keys.get(cid) {
                self.objects.entry(key.clone()).or_default().insert(*id);
                return false;
            }
            if !self.unreadable_pieces.contains(cid) {
                unread_headers.push(*cid);
            }
            true
        });
        unread_headers
    }

    pub fn oldest_piece(&self) -> Option<Cid> {
        self.pieces.values().next().copied()
    }

    pub fn has_piece(&self, id: u64) -> bool {
        self.pieces.contains_key(&id)
    }

    /// Returns the IDs of the pieces of a key, oldest first.
    pub fn versions(&self, key: &str) -> Vec<u64> {
        self.objects.get(key).into_iter().flatten().copied().collect()
    }

    /// Returns the newest piece of a key.
    pub fn current_piece(&self, key: &str) -> Option<Cid> {
        self.pieces.get(self.objects.get(key)?.last()?).copied()
    }

    /// Returns each key that starts with `folder`, in order, with its newest piece.
    pub fn objects_in(&self, folder: &str) -> Vec<(String, Cid)> {
        let mut objects = Vec::new();
        for (key, _) in self.objects.range(folder.to_owned()..) {
            if !key.starts_with(folder) {
                break;
            }
            if let Some(piece) = self.current_piece(key) {
                objects.push((key.clone(), piece));
            }
        }
        objects
    }

    /// Returns whether the removal of a piece has been requested and may still be confirmed.
    pub fn is_removing(&self, id: u64) -> bool {
        self.removal_requests.get(&id).is_some_and(|sent_at| sent_at.elapsed() < SUBMISSION_TTL)
    }

    pub fn record_removal_request(&mut self, id: u64) {
        self.removal_requests.insert(id, Instant::now());
    }

    pub fn submission(&self, piece: &Cid) -> Option<Arc<Submission>> {
        self.submissions.get(piece).cloned()
    }

    /// Records a transaction. It is confirmed at once if an update has already listed its piece.
    pub fn add_submission(&mut self, piece: Cid, submission: &Arc<Submission>) {
        if self.pieces.range(submission.first_id..).any(|(_, cid)| *cid == piece) {
            submission.is_confirmed.store(true, Ordering::Release);
        } else {
            self.submissions.insert(piece, Arc::clone(submission));
        }
    }

    /// Forgets the transaction for `piece`, so that the next write sends a new one.
    pub fn remove_submission(&mut self, piece: &Cid) {
        self.submissions.remove(piece);
    }
}

/// The shared [`CatalogState`] of one data set, with its caches.
pub(super) struct Catalog {
    state: Mutex<CatalogState>,
    /// Held while the list of pieces is read from the chain.
    pub update_lock: tokio::sync::Mutex<()>,
    /// Held while the headers of new pieces are read.
    pub index_lock: tokio::sync::Mutex<()>,
    /// Whole small pieces that matched their CID.
    pub small_pieces: Cache<Cid, Bytes>,
    /// The cache of the keys, which would otherwise cost a request per piece at every start. The
    /// file holds a SHA-256 digest, followed by the `postcard` encoding of the map that it covers.
    file: Option<PathBuf>,
}

impl Catalog {
    /// Starts with the keys in `file`, unless that is missing or damaged.
    pub fn new(file: Option<PathBuf>) -> Self {
        let keys = file.as_deref().and_then(load_keys);

        Self {
            state: Mutex::new(CatalogState {
                keys: keys.unwrap_or_default(),
                ..CatalogState::default()
            }),
            update_lock: tokio::sync::Mutex::default(),
            index_lock: tokio::sync::Mutex::default(),
            small_pieces: Cache::new(SMALL_PIECES_CACHED),
            file,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, CatalogState> {
        self.state.lock()
    }

    /// Rewrites the cache file if enough keys are new.
    pub async fn save(&self) {
        let Some(file) = self.file.clone() else { return };
        let encoded_keys = {
            let mut state = self.state();
            if state.unsaved_keys < UNSAVED_MAX {
                return;
            }
            state.unsaved_keys = 0;
            postcard::to_stdvec(&state.keys)
        };

        let write = move || store_keys(&file, &encoded_keys.map_err(std::io::Error::other)?);
        let result = tokio::task::spawn_blocking(write).await;
        if let Err(error) = result.unwrap_or_else(|error| Err(error.into())) {
            tracing::warn!(%error, "cannot save the keys of the pieces");
        }
    }
}

/// Reads the cache file. Returns `None` if it is missing or damaged.
fn load_keys(file: &Path) -> Option<HashMap<Cid, String>> {
    let bytes = std::fs::read(file).ok()?;
    let (digest, encoded) = bytes.split_first_chunk::<32>()?;
    if sha256(encoded) != *digest {
        return None;
    }
    postcard::from_bytes(encoded).ok()
}

/// Replaces the cache file with the `encoded` keys and their digest.
fn store_keys(file: &Path, encoded: &[u8]) -> std::io::Result<()> {
    if let Some(parent) = file.parent() {
        std::fs::create_dir_all(parent)?;
    }
    replace_file(file, &[&sha256(encoded)[..], encoded].concat(), 0o600)
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid::of_raw;

    use super::*;

    #[test]
    fn newest_piece_of_a_key_wins_until_its_removal_is_scheduled() {
        let mut state = CatalogState::default();
        let one = of_raw(b"1");
        let two = of_raw(b"2");
        let listing = [ActivePiece { id: 0, cid: one }, ActivePiece { id: 1, cid: two }];
        state.update(0, &listing, Vec::new());
        assert_eq!((state.index_pieces(), state.current_piece("head")), (vec![one, two], None));

        for piece in [one, two] {
            state.record_key(piece, "head".into());
        }
        assert_eq!((state.index_pieces(), state.current_piece("head")), (vec![], Some(two)));
        state.update(2, &[], vec![0, 1]);
        assert_eq!(state.objects_in(""), []);

        // The chain lists the pieces as active until the next proving period.
        state.update(0, &listing, Vec::new());
        assert_eq!((state.index_pieces(), state.current_piece("head")), (vec![], None));
    }

    #[tokio::test]
    async fn keys_are_cached_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("places/a.listing");
        let listing: Vec<_> =
            (0..40u8).map(|n| ActivePiece { id: n.into(), cid: of_raw(&[n]) }).collect();
        let catalog = Catalog::new(Some(file.clone()));
        for piece in &listing {
            catalog.state().record_key(piece.cid, piece.id.to_string());
        }
        catalog.save().await;

        let unknown_after_restart = || {
            let catalog = Catalog::new(Some(file.clone()));
            catalog.state().update(0, &listing, Vec::new());
            catalog.state().index_pieces().len()
        };
        assert_eq!(unknown_after_restart(), 0);

        let mut bytes = std::fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&file, bytes).unwrap();
        assert_eq!(unknown_after_restart(), 40);
    }
}
