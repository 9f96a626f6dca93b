//! Compares a volume's history with the heads on its backends.
//!
//! Every session writes its manifests under a new writer id. Each manifest carries a *version
//! vector*, which maps each session that it descends from to the last sequence number that it
//! includes. Histories are compared by these vectors. Sequence numbers only order the manifests of
//! one history: an old copy of a volume folder reaches any number if it is used for long enough.

mod conflicts;
mod heads;
mod names;
mod tombstone;

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub(super) use self::conflicts::id_of as conflict_id;
pub use self::conflicts::{Conflict, Conflicts};
pub(super) use self::heads::volume_of;
pub use self::heads::{Head, VolumeSummary};
pub(crate) use self::heads::{Heads, volumes_on};
pub(super) use self::names::{
    is_second_name, manifest_name, manifest_names, manifest_prefix, older_names, second_name,
};
pub use self::tombstone::{BackendList, Tombstone};
use cairnfs_base::types::{BackendId, WriterId};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_metadata::{MarkToken, MetadataError, Namespace, Note};

use super::checkpoint::local_manifests::{newest_local, newest_number};
use super::error::ReplicationError;

/// Sessions and journal streams that a version vector remembers. A head from a forgotten session
/// looks diverged, which is safe: it is reported as a conflict.
const MAX_SESSIONS: usize = 256;

/// Identifies one manifest within all histories of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The session that wrote the manifest.
    pub writer: String,
    pub sequence: u64,
}

impl Version {
    pub fn of(manifest: &Manifest) -> Self {
        Self { writer: manifest.writer.to_string(), sequence: manifest.sequence }
    }

    /// Returns whether the manifest with this version vector is this version or descends from it.
    pub(crate) fn is_in(&self, vector: &BTreeMap<String, u64>) -> bool {
        vector.get(&self.writer).is_some_and(|last| *last >= self.sequence)
    }
}

/// The relation of a head on a backend to the local history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Relation {
    /// The local history contains the head.
    Known,
    /// The head is newer and contains every local file change, so a fast-forward loses nothing.
    Ahead,
    /// Each side has changes that the other lacks.
    Diverged,
}

/// The state of a backend when this volume directory last used it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendNote {
    /// The random id that is stored on the backend to identify it, whatever its URL.
    pub marker: Option<Uuid>,
    /// Its URL, without credentials.
    pub url: Option<String>,
    /// The session of this folder that last took ownership of the backend.
    pub claim: Option<String>,
    /// Its newest manifest.
    pub head: Option<Version>,
    /// The highest sequence of the local history that its head contains.
    pub covers: u64,
    /// Another copy of the volume has been the owner, and this backend has not been read since. It
    /// may hold an unknown history, so garbage collection waits for it.
    pub unchecked: bool,
}

impl BackendNote {
    pub fn load(namespace: &Namespace, id: &BackendId) -> Result<Self, MetadataError> {
        Ok(namespace.notes.read(&Note::Backend(id))?.unwrap_or_default())
    }

    pub fn store(&self, namespace: &Namespace, id: &BackendId) -> Result<(), MetadataError> {
        namespace.notes.write(&Note::Backend(id), self)
    }
}

/// The ancestry of the local tree. It is stored with the tree, so it is right even if the
/// checkpoint folder is lost.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalHistory {
    /// The newest sequence of each session that the tree descends from.
    pub vector: BTreeMap<String, u64>,
    /// The last manifest that changed files; later ones only record events and replica states.
    pub last_change: Option<Version>,
}

impl LocalHistory {
    /// Returns the history of a tree that was just loaded from `manifest`.
    pub fn of(manifest: &Manifest) -> Self {
        Self { vector: manifest.versions.clone(), last_change: Some(Version::of(manifest)) }
    }

    /// Loads the history. Earlier releases did not store one: it is then derived from the newest
    /// manifest in `checkpoints`, or else from the folder's `writer`.
    ///
    /// # Errors
    /// `Behind` if the tree is older than the folder's own checkpoints.
    pub fn load(
        namespace: &Namespace,
        checkpoints: &Path,
        writer: WriterId,
    ) -> Result<Self, ReplicationError> {
        std::fs::create_dir_all(checkpoints)?;
        let known = namespace.noted_checkpoint()?;
        let found = newest_number(checkpoints)?;
        if found > known {
            let location = checkpoints.display().to_string();
            return Err(ReplicationError::Behind { known, found, location });
        }

        let mut history = Self {
            vector: namespace.notes.read(&Note::Lineage)?.unwrap_or_default(),
            last_change: namespace.notes.read(&Note::LastChange)?.flatten(),
        };
        // The stored history is current unless a release that stores none has written checkpoints.
        let is_current = known <= history.highest();
        if let Some(Version { writer, sequence }) = namespace.notes.read(&Note::LastRecord)? {
            history.merge(&[(writer, sequence)].into());
        }
        if is_current {
            return Ok(history);
        }

        history.extend_from_checkpoints(namespace, checkpoints, writer, known)?;
        Ok(history)
    }

    /// Derives and stores the history up to the checkpoint `known`, which a release without stored
    /// histories has written.
    fn extend_from_checkpoints(
        &mut self,
        namespace: &Namespace,
        checkpoints: &Path,
        writer: WriterId,
        known: u64,
    ) -> Result<(), ReplicationError> {
        let newest = newest_local(checkpoints)?.map(|(manifest, _)| manifest);
        let version = match &newest {
            Some(manifest) => Version::of(manifest),
            None => Version { writer: writer.to_string(), sequence: known },
        };
        if let Some(manifest) = &newest {
            self.merge(&manifest.versions);
            for id in manifest.backends.keys().filter_map(|id| id.parse().ok()) {
                let note = BackendNote { head: Some(version.clone()), ..BackendNote::default() };
                note.store(namespace, &id)?;
            }
        }

        self.merge(&[(version.writer.clone(), known)].into());
        self.last_change = Some(version);
        Ok(self.store(namespace)?)
    }

    pub fn store(&self, namespace: &Namespace) -> Result<(), MetadataError> {
        namespace.notes.write(&Note::LastChange, &self.last_change)?;
        namespace.notes.write(&Note::Lineage, &self.vector)
    }

    /// Returns the highest sequence of any ancestor. New manifests must be numbered above it.
    pub fn highest(&self) -> u64 {
        self.vector.values().copied().max().unwrap_or(0)
    }

    /// Makes another history an ancestor of this one.
    pub fn merge(&mut self, vector: &BTreeMap<String, u64>) {
        for (writer, sequence) in vector {
            let newest = self.vector.entry(writer.clone()).or_default();
            *newest = (*newest).max(*sequence);
        }
    }

    /// Returns whether the local tree is `head`, or descends from it.
    pub fn contains(&self, head: &Manifest) -> bool {
        Version::of(head).is_in(&self.vector)
    }

    /// Returns the highest sequence of this history that `head` contains.
    pub fn covered_by(&self, head: &Manifest) -> u64 {
        let shared = |(writer, ours): (&String, &u64)| Some(*ours.min(head.versions.get(writer)?));
        self.vector.iter().filter_map(shared).max().unwrap_or(0)
    }

    /// Compares `head` with this history. `dirty` means that files have changed since the last
    /// checkpoint.
    pub(crate) fn relation(&self, head: &Manifest, dirty: bool) -> Relation {
        if self.contains(head) {
            return Relation::Known;
        }

        let has_last_change =
            self.last_change.as_ref().is_none_or(|last| last.is_in(&head.versions));
        if !dirty && has_last_change { Relation::Ahead } else { Relation::Diverged }
    }

    /// Compares `head` with the tree. Unlike [`Self::relation`], this does not count changes since
    /// the last local checkpoint as diverged if `head` includes their journal records.
    pub fn relation_to(
        &self,
        head: &Manifest,
        namespace: &Namespace,
    ) -> Result<Relation, MetadataError> {
        let relation = self.relation(head, self.is_dirty(namespace)?);
        // If this note exists, it names a record or checkpoint that has every file change so far.
        let covered = namespace.notes.read::<Version>(&Note::Covered)?;
        if relation != Relation::Diverged || covered.is_none_or(|last| !last.is_in(&head.versions))
        {
            return Ok(relation);
        }

        // The uncommitted writes of each file must be in the journal too, as a chain of patches
        // that ends at the file's current size and modification time.
        let all_journaled = namespace.staged()?.iter().all(|(ino, staged)| {
            namespace.chains.get(*ino).is_some_and(|chain| chain.ends_at(staged.size, staged.mtime))
        });
        Ok(if all_journaled { Relation::Ahead } else { Relation::Diverged })
    }

    /// Returns whether files changed after the last checkpoint. If `until` is given, only the
    /// changes before that token was taken count. Creating the root directory of a new tree is not
    /// a change.
    pub(crate) fn has_marked_changes(
        &self,
        namespace: &Namespace,
        until: Option<&MarkToken>,
    ) -> Result<bool, MetadataError> {
        let is_new = self.last_change.is_none()
            && namespace.inode(cairnfs_base::types::Ino::ROOT)?.entries == 0;
        Ok(!is_new && namespace.marks.has_file_changes(until)?)
    }

    /// Returns whether the tree has changes, or synced bytes of open files, that are in no
    /// checkpoint.
    pub fn is_dirty(&self, namespace: &Namespace) -> Result<bool, MetadataError> {
        Ok(self.has_marked_changes(namespace, None)? || !namespace.staged()?.is_empty())
    }

    /// Forgets the oldest sessions beyond the limit, except those in `keep`.
    pub fn prune(&mut self, keep: &[String]) {
        let excess = self.vector.len().saturating_sub(MAX_SESSIONS);
        if excess == 0 {
            return;
        }

        let last_change = self.last_change.as_ref().map(|version| &version.writer);
        let mut sessions: Vec<Version> = self
            .vector
            .iter()
            .filter(|(writer, _)| !keep.contains(writer) && Some(*writer) != last_change)
            .map(|(writer, sequence)| Version { writer: writer.clone(), sequence: *sequence })
            .collect();
        // The sort is stable, so sessions with equal sequences stay ordered by writer.
        sessions.sort_by_key(|session| session.sequence);
        for session in sessions.into_iter().take(excess) {
            self.vector.remove(&session.writer);
        }
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::{Timestamp, VolumeId};
    use cairnfs_metadata::checkpoint::BaseEntry;

    use super::*;

    fn manifest(parent: Option<&Manifest>, sequence: u64) -> Manifest {
        let writer = WriterId::random();
        let mut versions = parent.map(|parent| parent.versions.clone()).unwrap_or_default();
        versions.insert(writer.to_string(), sequence);
        Manifest {
            format: 1,
            volume: VolumeId::random(),
            sequence,
            previous: None,
            base: BaseEntry { sequence, files: Vec::new() },
            deltas: Vec::new(),
            policy: String::new(),
            policies: BTreeMap::new(),
            profile: String::new(),
            backends: BTreeMap::new(),
            writer,
            versions,
            created: Timestamp::default(),
            files: 0,
            bytes: 0,
        }
    }

    #[test]
    fn ancestry_decides_whatever_the_sequence() {
        let root = manifest(None, 5);
        let short = manifest(Some(&root), 6);
        let long = manifest(Some(&root), 90);
        assert_eq!(LocalHistory::of(&long).relation(&root, true), Relation::Known);
        assert_eq!(LocalHistory::of(&root).relation(&short, false), Relation::Ahead);
        assert_eq!(LocalHistory::of(&root).relation(&short, true), Relation::Diverged);
        assert_eq!(LocalHistory::of(&long).relation(&short, false), Relation::Diverged);
        assert_eq!(LocalHistory::of(&short).relation(&long, false), Relation::Diverged);
        assert_eq!(LocalHistory::of(&long).covered_by(&short), 5);
    }

    #[test]
    fn checkpoints_without_file_changes_do_not_diverge() {
        let root = manifest(None, 5);
        let mut history = LocalHistory::of(&root);
        history.merge(&manifest(Some(&root), 7).versions);
        assert_eq!(history.relation(&manifest(Some(&root), 6), false), Relation::Ahead);
    }

    #[test]
    fn pruning_keeps_sessions_that_backends_still_have() {
        let mut all = vec![manifest(None, 1)];
        for sequence in 2..400 {
            all.push(manifest(all.last(), sequence));
        }
        let mut history = LocalHistory::of(&all[398]);
        history.prune(&[all[0].writer.to_string()]);
        assert_eq!(history.vector.len(), MAX_SESSIONS);
        assert!(history.contains(&all[0]) && history.contains(&all[398]));
        assert_eq!(history.relation(&all[1], false), Relation::Diverged);
    }
}
