//! The operator model's own record of which files must not be lost.
//!
//! The model is a test that acts as an operator, in numbered *steps*. Files and backends are
//! identified by numbers, and a *tree* is the set of files that the volume has at some moment. A
//! file reaches a backend as a block, or before that as a patch.

use std::collections::{BTreeMap, BTreeSet};

use super::site::{Form, Site};

/// The history of one acknowledged file.
#[derive(Default)]
struct FileHistory {
    /// The step at which each backend was first seen with a checkpoint that names the file.
    checkpointed_at: BTreeMap<usize, usize>,
    /// The operator deleted the file, or discarded a history that has it.
    discarded: bool,
    /// The operator's rollback of a backend destroyed its last copy or checkpoint there.
    rolled_back: bool,
}

/// Every file whose `fsync` succeeded. Files are never overwritten, so a number identifies one.
#[derive(Default)]
pub struct Ledger {
    files: BTreeMap<u64, FileHistory>,
}

impl Ledger {
    /// Records that the `fsync` of `file` has succeeded.
    pub fn acknowledge(&mut self, file: u64) {
        self.files.insert(file, FileHistory::default());
    }

    pub fn is_acknowledged(&self, file: u64) -> bool {
        self.files.contains_key(&file)
    }

    /// Records that the operator has discarded `file`, so that the backends may lose it.
    pub fn discard(&mut self, file: u64) {
        self.files.entry(file).and_modify(|entry| entry.discarded = true);
    }

    /// Records that `backend` has a checkpoint of `tree`.
    pub fn record_checkpoint(&mut self, tree: &BTreeSet<u64>, backend: usize, step: usize) {
        for (_, entry) in self.files.iter_mut().filter(|(file, _)| tree.contains(file)) {
            entry.checkpointed_at.entry(backend).or_insert(step);
        }
    }

    /// Records that a recovery returned `tree`, so its files are protected again after a rollback.
    pub fn confirm(&mut self, tree: &BTreeSet<u64>) {
        for (_, entry) in self.files.iter_mut().filter(|(file, _)| tree.contains(file)) {
            entry.rolled_back = false;
        }
    }

    /// Returns the files whose block is on a backend.
    pub fn uploaded(&self, site: &Site) -> BTreeSet<u64> {
        self.files.keys().copied().filter(|file| site.has(*file, Form::Block)).collect()
    }

    /// Records that `backend` was restored from a backup made in `step`. The patches of the files
    /// that were `uploaded` before that are obsolete, so they do not count as copies.
    pub fn roll_back(
        &mut self,
        site: &Site,
        backend: usize,
        step: usize,
        uploaded: &BTreeSet<u64>,
    ) {
        for (file, entry) in &mut self.files {
            entry.checkpointed_at.retain(|holder, since| *holder != backend || *since < step);
            let has_copy = if uploaded.contains(file) {
                site.has(*file, Form::Block)
            } else {
                site.has_bytes_of(*file)
            };
            entry.rolled_back |= entry.checkpointed_at.is_empty() || !has_copy;
        }
    }

    /// Returns the files that the backends must have.
    pub fn protected(&self) -> impl Iterator<Item = u64> + '_ {
        let is_protected = |entry: &FileHistory| !entry.discarded && !entry.rolled_back;
        self.files.iter().filter(move |(_, entry)| is_protected(entry)).map(|(file, _)| *file)
    }
}
