//! [`Catalog`]: the pieces of a data set as the chain lists them, and the key of each. It makes no
//! requests.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quick_cache::sync::Cache;

use crate::runtime::replace_file;
use crate::types::Cid;

/// The number of new keys at which the cache file is rewritten.
const UNSAVED_MAX: usize = 32;
const SMALL_PIECES_CACHED: usize = 1024;
/// A transaction that is neither confirmed nor rejected after this time is sent again.
const SUBMISSION_TTL: Duration = Duration::from_mins(20);

/// A transaction that adds a piece.
pub(super) struct Submission {
    pub status_path: String,
    /// The lowest ID that the new piece can have. An older piece may have the same CID.
    pub first_id: u64,
    pub sent: Instant,
    pub is_confirmed: AtomicBool,
}

#[derive(Default)]
pub(super) struct State {
    pub data_set: Option<u64>,
    /// The status path of the data set's creation, until the provider has registered it.
    pub creation: Option<String>,
    /// The ID after the last piece that was listed.
    pub next_id: u64,
    /// When the last update and the last full listing started.
    pub updated: Option<Instant>,
    pub listed: Option<Instant>,
    /// The active pieces whose removal is not scheduled.
    pieces: BTreeMap<u64, Cid>,
    scheduled: HashSet<u64>,
    /// The pieces that this process has asked the provider to remove, and when.
    removing: HashMap<u64, Instant>,
    keys: HashMap<Cid, String>,
    unsaved: usize,
    /// The pieces whose header the provider does not serve intact.
    pub unreadable: HashSet<Cid>,
    /// The pieces whose key is not known yet.
    unnamed: BTreeSet<u64>,
    objects: BTreeMap<String, BTreeSet<u64>>,
    submissions: HashMap<Cid, Arc<Submission>>,
}

impl State {
    /// Applies a listing that started at ID `start`. One from 0 replaces what was known.
    pub fn update(&mut self, start: u64, listed: &[(u64, Cid)], scheduled: Vec<u64>) {
        if start == 0 {
            let (ids, cids): (HashSet<u64>, HashSet<Cid>) = listed.iter().copied().unzip();
            self.scheduled.retain(|id| ids.contains(id));
            self.removing.retain(|id, _| ids.contains(id));
            self.keys.retain(|cid, _| cids.contains(cid) || self.submissions.contains_key(cid));
            self.pieces.clear();
            self.objects.clear();
            self.unnamed.clear();
            self.unreadable.clear();
        }

        self.next_id = listed.last().map_or(start, |(id, _)| id.saturating_add(1));
        for id in scheduled {
            self.scheduled.insert(id);
            self.forget(id);
        }

        for &(id, cid) in listed {
            if self.submissions.get(&cid).is_some_and(|pending| pending.first_id <= id)
                && let Some(submission) = self.submissions.remove(&cid)
            {
                submission.is_confirmed.store(true, Ordering::Release);
            }
            if !self.scheduled.contains(&id) {
                self.pieces.insert(id, cid);
                self.unnamed.insert(id);
            }
        }
        self.submissions.retain(|_, submission| submission.sent.elapsed() < SUBMISSION_TTL);
    }

    fn forget(&mut self, id: u64) {
        self.unnamed.remove(&id);
        self.removing.remove(&id);
        let Some(key) = self.pieces.remove(&id).and_then(|cid| self.keys.get(&cid)) else { return };
        let Some(ids) = self.objects.get_mut(key) else { return };
        if ids.remove(&id) && ids.is_empty() {
            self.objects.remove(key);
        }
    }

    pub fn learn(&mut self, piece: Cid, key: String) {
        if self.keys.insert(piece, key).is_none() {
            self.unsaved += 1;
        }
    }

    /// Files the pieces whose keys are known. Returns those whose headers must still be read.
    pub fn index(&mut self) -> Vec<Cid> {
        let mut unknown = Vec::new();
        self.unnamed.retain(|id| {
            let Some(cid) = self.pieces.get(id) else { return false };
            if let Some(key) = self.keys.get(cid) {
                self.objects.entry(key.clone()).or_default().insert(*id);
                return false;
            }
            if !self.unreadable.contains(cid) {
                unknown.push(*cid);
            }
            true
        });
        unknown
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

    pub fn current(&self, key: &str) -> Option<Cid> {
        self.pieces.get(self.objects.get(key)?.last()?).copied()
    }

    pub fn objects_in(&self, folder: &str) -> Vec<(String, Cid)> {
        let keys = self.objects.range(folder.to_owned()..).map(|(key, _)| key);
        let keys = keys.take_while(|key| key.starts_with(folder));
        keys.filter_map(|key| Some((key.clone(), self.current(key)?))).collect()
    }

    /// Returns whether the removal of a piece has been requested and may still be confirmed.
    pub fn is_removing(&self, id: u64) -> bool {
        self.removing.get(&id).is_some_and(|sent| sent.elapsed() < SUBMISSION_TTL)
    }

    pub fn note_removal(&mut self, id: u64) {
        self.removing.insert(id, Instant::now());
    }

    pub fn submission(&self, piece: &Cid) -> Option<Arc<Submission>> {
        self.submissions.get(piece).cloned()
    }

    /// Records a transaction. It is confirmed at once if an update has already listed its piece.
    pub fn submit(&mut self, piece: Cid, submission: &Arc<Submission>) {
        if self.pieces.range(submission.first_id..).any(|(_, cid)| *cid == piece) {
            submission.is_confirmed.store(true, Ordering::Release);
        } else {
            self.submissions.insert(piece, Arc::clone(submission));
        }
    }

    pub fn withdraw(&mut self, piece: &Cid) {
        self.submissions.remove(piece);
    }
}

pub(super) struct Catalog {
    state: Mutex<State>,
    /// Held while the chain, or the headers of new pieces, are read.
    pub updating: tokio::sync::Mutex<()>,
    pub indexing: tokio::sync::Mutex<()>,
    /// Whole small pieces that matched their CID.
    pub small_pieces: Cache<Cid, Bytes>,
    /// Caches the keys, which otherwise cost a request per piece at every start.
    file: Option<PathBuf>,
}

impl Catalog {
    /// Starts with the keys in `file`, unless that is missing or damaged.
    pub fn new(file: Option<PathBuf>) -> Self {
        let saved = file.as_ref().and_then(|file| std::fs::read(file).ok());
        let keys = saved.and_then(|bytes| {
            let (digest, keys) = bytes.split_first_chunk::<32>()?;
            if crate::types::cid::sha256(keys) != *digest {
                return None;
            }
            postcard::from_bytes(keys).ok()
        });

        Self {
            state: Mutex::new(State { keys: keys.unwrap_or_default(), ..State::default() }),
            updating: tokio::sync::Mutex::default(),
            indexing: tokio::sync::Mutex::default(),
            small_pieces: Cache::new(SMALL_PIECES_CACHED),
            file,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Rewrites the cache file if enough keys are new.
    pub async fn save(&self) {
        let Some(file) = self.file.clone() else { return };
        let keys = {
            let mut state = self.state();
            if state.unsaved < UNSAVED_MAX {
                return;
            }
            state.unsaved = 0;
            postcard::to_stdvec(&state.keys)
        };

        let write = move || {
            let keys = keys.map_err(std::io::Error::other)?;
            if let Some(parent) = file.parent() {
                std::fs::create_dir_all(parent)?;
            }
            replace_file(&file, &[&crate::types::cid::sha256(&keys)[..], &keys].concat(), 0o600)
        };
        if let Err(error) =
            tokio::task::spawn_blocking(write).await.unwrap_or_else(|e| Err(e.into()))
        {
            tracing::warn!(%error, "cannot save the keys of the pieces");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::cid::of_raw;

    #[test]
    fn newest_piece_of_a_key_wins_until_its_removal_is_scheduled() {
        let mut state = State::default();
        let one = of_raw(b"1");
        let two = of_raw(b"2");
        state.update(0, &[(0, one), (1, two)], Vec::new());
        assert_eq!((state.index(), state.current("head")), (vec![one, two], None));

        for piece in [one, two] {
            state.learn(piece, "head".into());
        }
        assert_eq!((state.index(), state.current("head")), (vec![], Some(two)));
        state.update(2, &[], vec![0, 1]);
        assert_eq!(state.objects_in(""), []);

        // The chain lists the pieces as active until the next proving period.
        state.update(0, &[(0, one), (1, two)], Vec::new());
        assert_eq!((state.index(), state.current("head")), (vec![], None));
    }

    #[tokio::test]
    async fn keys_are_cached_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("places/a.listing");
        let listed: Vec<(u64, Cid)> = (0..40u8).map(|n| (n.into(), of_raw(&[n]))).collect();
        let catalog = Catalog::new(Some(file.clone()));
        listed.iter().for_each(|(id, cid)| catalog.state().learn(*cid, id.to_string()));
        catalog.save().await;

        let unknown_after_restart = || {
            let catalog = Catalog::new(Some(file.clone()));
            catalog.state().update(0, &listed, Vec::new());
            catalog.state().index().len()
        };
        assert_eq!(unknown_after_restart(), 0);

        let mut bytes = std::fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&file, bytes).unwrap();
        assert_eq!(unknown_after_restart(), 40);
    }
}
