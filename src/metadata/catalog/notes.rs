//! *Notes* are small JSON values that upper layers keep beside the tree. Notes share the tree's
//! write-ahead log, so after a crash they are exactly as old as the tree. They describe this
//! machine's volume directory, and are not part of checkpoints.
//!
//! A *following* tree applies checkpoints and journal records to mirror the tree of another
//! machine.

use std::sync::Arc;

use cairnfs_base::types::BackendId;
use cairnfs_base::types::macros::component;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::error::Result;
use crate::keys;
use crate::records::{Stored, damaged, encode};

/// The start of the key of every [`Note::ObjectRead`].
const OBJECT_READS: &str = "Fread:";
const NOTES_PER_PAGE: usize = 1024;

/// The key of a note.
#[derive(Debug, Clone, Copy)]
pub enum Note<'a> {
    /// The checkpoints that this tree descends from.
    Lineage,
    /// The last checkpoint that changed files or directories.
    LastChange,
    /// The last writer session that this volume directory started.
    LastSession,
    /// A backend's state at its last check.
    Backend(&'a BackendId),
    /// File counts by the set of locations that hold them.
    Coverage,
    /// The last journal record that this volume directory wrote.
    LastRecord,
    /// The journal record or checkpoint that contains every file change so far. The next change
    /// removes this note.
    Covered,
    /// The last journal record that the tree contains. This note exists only while the tree follows
    /// another machine's.
    Following,
    /// The manifest that a following tree was last updated to.
    FollowedManifest,
    /// Exists if a following tree has changed hard links, so that the rows that list their parents
    /// are out of date.
    StaleLinks,
    /// Exists until every backend has been asked for the contents of a recovered tree.
    PendingRollback,
    /// One page of the contents for which a recovered tree recorded no replica.
    UnrecordedContents(usize),
    /// The last content whose blocks were checked after a recovery. This note exists until all
    /// contents have been checked.
    BlockCheck,
    /// The result of the last check that a recovery could start from a backend.
    RecoveryCheck(&'a BackendId),
    /// The progress of the scrub through a backend's packs.
    PackScrub(&'a BackendId),
    /// What the scrub has used of a backend's download budget.
    ScrubBudget(&'a BackendId),
    /// When a listing of a backend was last compared with its replicas.
    PresenceCheck(&'a BackendId),
    /// The scrub's last read of a pack, or of a separate block, on a backend.
    ObjectRead(&'a BackendId, &'a str),
    /// The inodes whose files this machine's cache never evicts.
    KeptPaths,
    /// The names that the files among them had when the list was stored.
    KeptNames,
    /// The time of a recent garbage collection of the local store.
    LocalCollection,
}

impl Note<'_> {
    /// Returns the key of the note's row in the metadata database.
    pub fn key(&self) -> Vec<u8> {
        match self {
            Self::Lineage => b"Flineage".to_vec(),
            Self::LastChange => b"Fchanged".to_vec(),
            Self::LastSession => b"Fsession".to_vec(),
            Self::Backend(id) => format!("Fbackend:{id}").into_bytes(),
            Self::Coverage => b"Fcoverage".to_vec(),
            Self::LastRecord => b"Frecord".to_vec(),
            Self::Covered => keys::COVERED.to_vec(),
            Self::Following => b"Ffollowing".to_vec(),
            Self::FollowedManifest => b"Ffollowed".to_vec(),
            Self::PendingRollback => b"Frollback".to_vec(),
            Self::UnrecordedContents(page) => format!("Frollback:{page}").into_bytes(),
            Self::BlockCheck => b"Fblockcheck".to_vec(),
            Self::RecoveryCheck(id) => format!("Frecoverable:{id}").into_bytes(),
            Self::PackScrub(id) => format!("Fpackscrub:{id}").into_bytes(),
            Self::ScrubBudget(id) => format!("Fscrubbudget:{id}").into_bytes(),
            Self::PresenceCheck(id) => format!("Fpresence:{id}").into_bytes(),
            Self::ObjectRead(id, object) => format!("{OBJECT_READS}{id}:{object}").into_bytes(),
            Self::KeptPaths => b"Fkept".to_vec(),
            Self::KeptNames => b"Fkeptnames".to_vec(),
            Self::LocalCollection => b"Fcollected".to_vec(),
            Self::StaleLinks => b"Flinks".to_vec(),
        }
    }
}

/// A stored note, whose schema belongs to an upper layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NoteRecord {
    /// JSON; see `src/docs/reference/formats.md`.
    pub json: Vec<u8>,
}

impl Stored for NoteRecord {}

/// Parses the row `key` of a note, if it exists.
pub(crate) fn decode_note<T: DeserializeOwned>(
    key: &[u8],
    row: Option<NoteRecord>,
) -> Result<Option<T>> {
    let value = row.map(|note| serde_json::from_slice(&note.json));
    value.transpose().map_err(|error| damaged(key, error.to_string()))
}

/// Like [`Notes::read`], within a transaction.
pub(crate) fn read_note<T: DeserializeOwned>(tx: &Tx<'_>, note: &Note<'_>) -> Result<Option<T>> {
    let key = note.key();
    decode_note(&key, tx.get(&key)?)
}

/// Like [`Notes::write`], within a transaction.
pub(crate) fn write_note(tx: &mut Tx<'_>, note: &Note<'_>, value: &impl Serialize) -> Result<()> {
    let key = note.key();
    let json = serde_json::to_vec(value).map_err(|error| damaged(&key, error.to_string()))?;
    tx.inner.put(&key, &encode(&NoteRecord { json }));
    Ok(())
}

component! {
    /// The rows that hold the state of higher layers.
    pub struct Notes(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl Notes {
    /// Reads a note; `None` if it was never written.
    pub fn read<T: DeserializeOwned>(&self, note: &Note<'_>) -> Result<Option<T>> {
        let key = note.key();
        decode_note(&key, self.db.row(&key)?)
    }

    /// Writes a note. It becomes durable with the next sync of the engine.
    pub fn write(&self, note: &Note<'_>, value: &impl Serialize) -> Result<()> {
        self.db.run(|tx| write_note(tx, note, value))
    }

    /// Like [`Self::write`], for several notes in one transaction.
    pub fn write_all<T: Serialize>(&self, notes: &[(Note<'_>, T)]) -> Result<()> {
        self.db.run(|tx| notes.iter().try_for_each(|(note, value)| write_note(tx, note, value)))
    }

    /// Deletes each [`Note::ObjectRead`] that is unreadable, or for which `keep` returns false.
    /// That gets the backend's ID and the value.
    pub fn retain_object_reads<T: DeserializeOwned>(
        &self,
        keep: impl Fn(&str, T) -> bool,
    ) -> Result<()> {
        let mut start = OBJECT_READS.as_bytes().to_vec();
        let end = keys::end_of(OBJECT_READS.as_bytes());
        loop {
            let mut page = self.db.snapshot()?.key_page(&start, &end, NOTES_PER_PAGE)?;
            let Some(last) = page.last() else { return Ok(()) };
            start = keys::successor(last);

            page.retain(|key| {
                let text = String::from_utf8_lossy(&key[OBJECT_READS.len()..]);
                let backend = text.split(':').next().unwrap_or_default();
                let value = self.db.row(key).and_then(|row| decode_note(key, row));
                !value.ok().flatten().is_some_and(|value| keep(backend, value))
            });
            if !page.is_empty() {
                self.db.run(|tx| {
                    page.iter().for_each(|key| tx.inner.delete(key));
                    Ok(())
                })?;
            }
        }
    }

    /// Deletes notes in one transaction.
    pub fn remove(&self, notes: &[Note<'_>]) -> Result<()> {
        self.db.run(|tx| {
            notes.iter().for_each(|note| tx.inner.delete(&note.key()));
            Ok(())
        })
    }

    fn write_json(&self, key: &[u8], json: &[u8]) -> Result<()> {
        let record = encode(&NoteRecord { json: json.to_vec() });
        self.db.run(|tx| {
            tx.inner.put(key, &record);
            Ok(())
        })
    }

    fn read_json(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.db.row::<NoteRecord>(key)?.map(|note| note.json))
    }

    /// Stores the active alarms for the volume's next writer session.
    pub fn store_alarms(&self, json: &[u8]) -> Result<()> {
        self.write_json(keys::ALARMS, json)
    }

    pub fn stored_alarms(&self) -> Result<Option<Vec<u8>>> {
        self.read_json(keys::ALARMS)
    }

    /// Stores the current month's totals of backend reads and requests.
    pub fn store_spending(&self, json: &[u8]) -> Result<()> {
        self.write_json(keys::SPENT, json)
    }

    pub fn stored_spending(&self) -> Result<Option<Vec<u8>>> {
        self.read_json(keys::SPENT)
    }
}
