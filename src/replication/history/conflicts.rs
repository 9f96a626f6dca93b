//! Keeps the other side of each unresolved conflict in the volume folder.
//!
//! The other side is represented by its head.
//!
//! `conflicts/<id>/` holds the diverged head's checkpoint files and, written last, its
//! `manifest.json`. From there the head is copied to every backend under a `conflict-<id>` name.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::replace_file;
use cairnfs_base::types::VolumeId;
use cairnfs_metadata::checkpoint::Manifest;
use parking_lot::Mutex;

use super::heads::{Head, conflict_prefix};
use super::{LocalHistory, Version};
use crate::checkpoint::transfer::{Source, is_damage};
use crate::error::ReplicationError;

const MANIFEST: &str = "manifest.json";
/// The suffix of a leftover's name on the backends, which also marks its folder.
const LEFTOVER: &str = "leftover";
/// Length of a conflict id, which is a suffix of the manifest's CID.
const ID_LEN: usize = 8;

/// A head that diverged from the local history.
#[derive(Debug, Clone)]
pub struct Conflict {
    pub id: String,
    pub head: Head,
    /// The directory that holds the checkpoint files.
    pub dir: PathBuf,
    /// Whether the head holds only changes that a cluster's former leader never acknowledged. Such
    /// a *leftover* raises no alarm, does not stop garbage collection, and expires.
    pub is_leftover: bool,
}

impl Conflict {
    /// Returns the name of a conflict on the backends.
    pub fn name(volume: &VolumeId, id: &str, is_leftover: bool) -> String {
        let name = format!("{}{id}", conflict_prefix(volume));
        if is_leftover { format!("{name}-{LEFTOVER}") } else { name }
    }

    /// Returns whether all checkpoint files were downloaded.
    pub fn is_complete(&self) -> bool {
        self.head.manifest.files().all(|file| {
            let local = fs::metadata(self.dir.join(Manifest::local_name(file)));
            local.is_ok_and(|local| local.len() == file.bytes)
        })
    }

    /// Returns whether `head` is this conflict's head or one of its ancestors.
    pub fn contains(&self, head: &Manifest) -> bool {
        Version::of(head).is_in(&self.head.manifest.versions)
    }
}

/// The unresolved conflicts of a volume.
pub struct Conflicts {
    dir: PathBuf,
    unresolved: Mutex<Vec<Conflict>>,
    /// Serialises changes to the folder. Unlike `unresolved`, it is held during downloads.
    changing: Mutex<()>,
}

impl Conflicts {
    /// Returns the conflicts directory, which is a sibling of the checkpoint directory.
    pub fn folder(checkpoints: &Path) -> PathBuf {
        checkpoints.with_file_name("conflicts")
    }

    /// Loads the conflicts in `dir`, and removes those that `history` has since resolved.
    pub fn open(dir: &Path, history: &LocalHistory) -> Result<Self, ReplicationError> {
        let mut conflicts = Vec::new();
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            entries => entries?.collect::<Result<_, _>>()?,
        };
        for entry in &entries {
            if !entry.file_type()?.is_dir() {
                continue;
            }

            let head = match fs::read(entry.path().join(MANIFEST)) {
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                bytes => Head::decode(bytes?.into()).ok(),
            };
            match head.filter(|head| !history.contains(&head.manifest)) {
                Some(head) => {
                    let dir = entry.path();
                    let is_leftover = dir.join(LEFTOVER).try_exists()?;
                    conflicts.push(Conflict { id: id_of(&head), head, dir, is_leftover });
                }
                // Resolved or damaged. A damaged one is restored from its name on the backends.
                None => fs::remove_dir_all(entry.path())?,
            }
        }

        conflicts.sort_by_key(|conflict| conflict.head.manifest.created);
        Ok(Self {
            dir: dir.to_owned(),
            unresolved: Mutex::new(conflicts),
            changing: Mutex::default(),
        })
    }

    pub fn list(&self) -> Vec<Conflict> {
        self.unresolved.lock().clone()
    }

    /// Returns whether `head` is the other side of a conflict, or an ancestor of one. Leftovers do
    /// not count.
    pub fn contain(&self, head: &Manifest) -> bool {
        self.unresolved
            .lock()
            .iter()
            .any(|conflict| !conflict.is_leftover && conflict.contains(head))
    }

    /// Records a diverged head, in place of its ancestors. Returns false if it was known.
    pub fn add(&self, head: &Head, sources: &[Source<'_>]) -> Result<bool, ReplicationError> {
        // Only the suffix of the name matters, which marks a leftover.
        self.add_named("", head, sources)
    }

    /// Like [`Self::add`], for a head whose further changes were never acknowledged.
    pub(crate) fn add_leftover(
        &self,
        head: &Head,
        sources: &[Source<'_>],
    ) -> Result<bool, ReplicationError> {
        self.add_named(&format!("-{LEFTOVER}"), head, sources)
    }

    /// Like [`Self::add`], for a head that a backend lists under `name`. See [`Conflict::name`].
    pub(crate) fn add_named(
        &self,
        name: &str,
        head: &Head,
        sources: &[Source<'_>],
    ) -> Result<bool, ReplicationError> {
        let _changing = self.changing.lock();
        // A head that continues a real conflict is one too, whatever its name says.
        let continues_conflict = |existing: &Conflict| {
            !existing.is_leftover
                && Version::of(&existing.head.manifest).is_in(&head.manifest.versions)
        };
        let is_named_leftover = name.rsplit_once('-').is_some_and(|(_, end)| end == LEFTOVER);
        let is_leftover =
            is_named_leftover && !self.unresolved.lock().iter().any(continues_conflict);

        // A leftover does not stand in for a real conflict, because it expires.
        let covers_head = |existing: &Conflict| {
            existing.head.cid == head.cid
                || ((is_leftover || !existing.is_leftover) && existing.contains(&head.manifest))
        };
        if self.unresolved.lock().iter().any(covers_head) {
            return Ok(false);
        }

        let id = id_of(head);
        let conflict = Conflict { dir: self.dir.join(&id), id, head: head.clone(), is_leftover };
        fs::create_dir_all(&conflict.dir)?;
        match head.download(sources, &conflict.dir) {
            // It is still a conflict: its data must be kept until the user decides.
            Err(error) if is_damage(&error) => {
                tracing::error!(
                    %error,
                    conflict = conflict.id,
                    "the diverged checkpoint is incomplete; keeping the conflict"
                );
            }
            result => result?,
        }

        if is_leftover {
            replace_file(&conflict.dir.join(LEFTOVER), b"", 0o600)?;
        }

        replace_file(&conflict.dir.join(MANIFEST), &head.bytes, 0o600)?;
        self.unresolved.lock().push(conflict.clone());

        // The new conflict replaces its ancestors, but only if its checkpoint is complete.
        if conflict.is_complete() {
            self.remove_where(|existing| {
                existing.id != conflict.id && conflict.contains(&existing.head.manifest)
            })?;
        }
        Ok(true)
    }

    /// Removes the conflicts whose heads have become part of `history`.
    pub(crate) fn remove_resolved(&self, history: &LocalHistory) -> std::io::Result<()> {
        let _changing = self.changing.lock();
        self.remove_where(|conflict| history.contains(&conflict.head.manifest))
    }

    fn remove_where(&self, matches: impl Fn(&Conflict) -> bool) -> std::io::Result<()> {
        let removed: Vec<_> =
            self.unresolved.lock().extract_if(.., |conflict| matches(conflict)).collect();
        removed.iter().try_for_each(|conflict| fs::remove_dir_all(&conflict.dir))
    }
}

/// Returns the id of the conflict whose other side is `head`.
pub(crate) fn id_of(head: &Head) -> String {
    let text = head.cid.to_string();
    text[text.len().saturating_sub(ID_LEN)..].to_owned()
}
