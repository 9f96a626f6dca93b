//! Small JSON values that upper layers keep beside the tree. They share the tree's write-ahead
//! log, so they are exactly as old as the tree, but they are not part of checkpoints.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::metadata::error::MetadataError;
use crate::metadata::namespace::Namespace;
use crate::metadata::records::damaged;
use crate::types::BackendId;

/// The key of a note.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Note<'a> {
    /// The checkpoints that this tree descends from.
    Lineage,
    /// The last checkpoint that changed files or directories.
    LastChange,
    /// The last writer session that this folder started.
    LastSession,
    /// What a backend looked like when it was last checked.
    Backend(&'a BackendId),
    /// Files by the locations that hold them.
    Coverage,
}

impl Note<'_> {
    pub(crate) fn key(&self) -> Vec<u8> {
        match self {
            Self::Lineage => b"Flineage".to_vec(),
            Self::LastChange => b"Fchanged".to_vec(),
            Self::LastSession => b"Fsession".to_vec(),
            Self::Backend(id) => format!("Fbackend:{id}").into_bytes(),
            Self::Coverage => b"Fcoverage".to_vec(),
        }
    }
}

impl Namespace {
    /// Reads a note; `None` if it was never written.
    pub(crate) fn read_note<T: DeserializeOwned>(
        &self,
        note: &Note<'_>,
    ) -> Result<Option<T>, MetadataError> {
        let key = note.key();
        let value = self.stored_note(&key)?.map(|json| serde_json::from_slice(&json));
        value.transpose().map_err(|error| damaged(&key, error.to_string()))
    }

    /// Writes a note. It becomes durable with the next sync of the engine.
    pub(crate) fn write_note(
        &self,
        note: &Note<'_>,
        value: &impl Serialize,
    ) -> Result<(), MetadataError> {
        let key = note.key();
        let json = serde_json::to_vec(value).map_err(|error| damaged(&key, error.to_string()))?;
        self.store_note(&key, &json)
    }
}
