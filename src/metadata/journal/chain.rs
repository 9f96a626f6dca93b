//! The row that ties a file to its patches. A recovery replays them onto the file's base content.
//!
//! The rows are stored as extended attributes of inode 0, which no file uses, so that checkpoints
//! include them.

use cairnfs_base::types::{Cid, Ino, Timestamp, WriterId};
use serde::{Deserialize, Serialize};

use crate::error::MetadataError;
use crate::records::{InodeRecord, damaged};

/// The key prefix of a [`Chain`]. The file's inode number follows it.
pub(crate) const CHAINS: &[u8] = b"X\0\0\0\0\0\0\0\0j";

/// A sequence of patches that turns `base` into a file's last acknowledged content. The row is
/// removed once a newer content of the file is replicated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    /// A random number that each patch carries, to identify its chain.
    pub id: u64,
    /// The journal stream whose records hold the patches.
    pub stream: WriterId,
    /// The sequence of a journal record that precedes all patches of the chain.
    pub after: u64,
    /// The number of patches.
    pub patches: u64,
    /// The content to which the first patch applies, or `None` for an empty file.
    #[serde(with = "cid_text")]
    pub base: Option<Cid>,
    /// The version that the inode has while `base` is its content. It is `None` if the file
    /// inherited the chain from another file, which it replaced by a rename.
    pub version: Option<u64>,
    /// The file's size after the last patch.
    pub size: u64,
    /// The file's modification time after the last patch.
    pub mtime: Timestamp,
}

impl Chain {
    pub fn key(ino: Ino) -> Vec<u8> {
        [CHAINS, &ino.0.to_be_bytes()].concat()
    }

    /// Returns the file that `key` belongs to, or `None` if it is not the key of a chain.
    pub(crate) fn ino_of(key: &[u8]) -> Option<Ino> {
        Some(Ino(u64::from_be_bytes(key.strip_prefix(CHAINS)?.try_into().ok()?)))
    }

    pub fn decode(key: &[u8], value: &[u8]) -> Result<Self, MetadataError> {
        serde_json::from_slice(value).map_err(|error| damaged(key, error.to_string()))
    }

    /// Returns whether the file has been committed since the chain began, that is, whether its
    /// writes were hashed into a new content. An inherited chain always counts as sealed.
    pub fn is_sealed(&self, inode: &InodeRecord) -> bool {
        self.version != Some(inode.version)
    }

    /// Returns whether a file with these attributes has no changes beyond the chain.
    pub fn ends_at(&self, size: u64, mtime: Timestamp) -> bool {
        self.version.is_some() && (self.size, self.mtime) == (size, mtime)
    }
}

/// Serializes an optional CID as a string.
mod cid_text {
    use cairnfs_base::types::Cid;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
    pub fn serialize<S: Serializer>(cid: &Option<Cid>, serializer: S) -> Result<S::Ok, S::Error> {
        cid.map(|cid| cid.to_string()).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Cid>, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?;
        text.map(|text| text.parse().map_err(serde::de::Error::custom)).transpose()
    }
}
