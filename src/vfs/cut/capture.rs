//! Records what each file had at the moment of a cut, before anything changes it.
//!
//! A cut does not stop writers. While it is being taken, whoever is about to change or commit a
//! dirty file first hands the file's present state to the cut. Only the first such state of each
//! file is kept.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairnfs_base::content::Link;
use cairnfs_base::runtime::lock_order::{OrderedMutex, OrderedRwLock};
use cairnfs_base::types::Ino;
use cairnfs_metadata::{ContentCommit, InodeRecord};
use cairnfs_store::FrozenStaging;

use crate::lock_order::{CAPTURE_LIST, CAPTURED_FILES};
use crate::node_state::NodeState;

/// The data of a file that was uncommitted at a cut.
pub(super) enum CapturedFile {
    /// The file was committed after the cut, without a further change.
    Committed(Box<ContentCommit>),
    /// The file's staged data, frozen as it was at the cut.
    Frozen(Box<FrozenData>),
}

/// An unchanging view of a file's uncommitted data.
pub(super) struct FrozenData {
    /// The file's record, with the base content and the modification time of the staged data.
    pub record: InodeRecord,
    pub staging: FrozenStaging,
    /// The leaves (blocks of file data) that were already hashed, by index.
    pub hashed_leaves: BTreeMap<u64, Link>,
}

/// Freezes the staged data of a file. Returns `None` if it has no uncommitted data.
fn freeze(state: &mut NodeState) -> Option<CapturedFile> {
    if !state.is_dirty() {
        return None;
    }

    let staging = state.staging_mut()?.freeze();

    // A hash is still valid if its leaf has not been written since, so has the same generation.
    let hashes = state.hashes_mut().for_staging(staging.id()).iter();
    let current = hashes.filter(|(leaf, hash)| staging.generation(**leaf) == hash.generation);
    let hashed_leaves = current.map(|(leaf, hash)| (*leaf, hash.link)).collect();
    let record = state.record().clone();
    Some(CapturedFile::Frozen(Box::new(FrozenData { record, staging, hashed_leaves })))
}

/// The files that one cut has captured so far.
struct Files {
    /// Inodes from this number on were created after the cut.
    first_new_ino: Ino,
    /// `None` stands for a file whose stored record was up to date.
    captured: HashMap<Ino, Option<CapturedFile>>,
}

/// The captures of all cuts in progress, to which writers hand the state of their files.
pub struct Captures {
    /// The length of `active`, so that a write takes no lock while it is empty.
    count: AtomicUsize,
    active: OrderedRwLock<Vec<Arc<OrderedMutex<Files>>>>,
}

impl Default for Captures {
    fn default() -> Self {
        Self { count: AtomicUsize::new(0), active: OrderedRwLock::new(&CAPTURE_LIST, Vec::new()) }
    }
}

impl Captures {
    /// Gives the result of `file` to each active cut that has not captured `ino` yet.
    fn capture(&self, ino: Ino, mut file: impl FnMut() -> Option<CapturedFile>) {
        if self.count.load(Ordering::SeqCst) == 0 {
            return;
        }

        for files in self.active.read().iter() {
            let mut files = files.lock();
            if ino < files.first_new_ino
                && let Entry::Vacant(entry) = files.captured.entry(ino)
            {
                entry.insert(file());
            }
        }
    }

    /// Freezes a file for the active cuts. It must be called under the file's lock, before its
    /// staged data is changed or discarded.
    pub(crate) fn before_change(&self, ino: Ino, state: &mut NodeState) {
        self.capture(ino, || freeze(state));
    }

    /// Gives a file's new content to the active cuts. It must be called after the commit, before
    /// the file's lock is released.
    pub(crate) fn committed(&self, commit: &ContentCommit) {
        self.capture(commit.ino, || Some(CapturedFile::Committed(Box::new(commit.clone()))));
    }
}

/// The capture of one cut. Dropping it ends the capture.
pub(super) struct Capture {
    captures: Arc<Captures>,
    files: Arc<OrderedMutex<Files>>,
}

impl Capture {
    /// Prepares a capture, which records nothing until [`Self::begin`].
    pub fn new(captures: &Arc<Captures>) -> Self {
        let files = Files { first_new_ino: Ino(0), captured: HashMap::new() };
        let files = Arc::new(OrderedMutex::new(&CAPTURED_FILES, files));
        Self { captures: Arc::clone(captures), files }
    }

    /// Starts capturing the files below the inode number `first_new_ino`. It must be called at the
    /// moment of the cut, while no metadata can be committed.
    pub fn begin(&self, first_new_ino: Ino) {
        self.files.lock().first_new_ino = first_new_ino;
        let mut active = self.captures.active.write();
        active.push(Arc::clone(&self.files));
        self.captures.count.store(active.len(), Ordering::SeqCst);
    }

    /// Ends the capture, and returns the files that were dirty.
    pub fn into_files(self) -> Vec<(Ino, CapturedFile)> {
        let files = Arc::clone(&self.files);
        drop(self);
        let captured = std::mem::take(&mut files.lock().captured);
        captured.into_iter().filter_map(|(ino, file)| Some((ino, file?))).collect()
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        let mut active = self.captures.active.write();
        active.retain(|files| !Arc::ptr_eq(files, &self.files));
        self.captures.count.store(active.len(), Ordering::SeqCst);
    }
}
