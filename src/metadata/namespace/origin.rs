//! Records the *origin* of an imported inode: the CID that it had in its archive. This lets an
//! unmodified inode keep that CID. See `src/docs/design/ipfs.md`.
//!
//! Changes to the inode do not clear its origin. Instead, the origin includes a description of the
//! inode's state at the import, and it applies only while the inode is in that state.

use cairnfs_base::types::{Cid, Ino, WideCid, cid};
use serde::{Deserialize, Serialize};

use super::view::TreeView;
use crate::database::Tx;
use crate::error::Result;
use crate::keys;
use crate::records::{InodeRecord, damaged};

/// The internal extended attribute that stores an [`Origin`] as JSON.
pub(super) const ATTRIBUTE: &[u8] = b"system.cairn.origin";

/// The profile name of the content that holds an imported directory's own blocks.
pub const DIRECTORY_PROFILE: &str = "directory";

/// The CID with which an inode was imported, and the state to which that CID applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The CID as the archive spelled it.
    pub cid: String,
    /// The cumulative size of its DAG, for links to it.
    pub tsize: u64,
    /// A directory's [`EntriesDigest`], or the CID of a file's content. Otherwise empty.
    pub state: String,
    /// The node of a symbolic link or an empty file, in Base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block: Option<String>,
}

impl Origin {
    /// Returns the state of an inode that is not a directory.
    pub fn state_of(content: Option<&Cid>) -> String {
        content.map(cid::text).unwrap_or_default()
    }

    /// Parses the imported CID. Returns `None` if its text is invalid.
    pub fn wide_cid(&self) -> Option<WideCid> {
        WideCid::parse(&self.cid)
    }

    /// Decodes the attribute stored under `key`. A missing `value` yields `None`.
    pub(super) fn decode(key: &[u8], value: Option<Vec<u8>>) -> Result<Option<Self>> {
        let Some(json) = value else { return Ok(None) };
        let origin = serde_json::from_slice(&json).map_err(|e| damaged(key, e.to_string()))?;
        Ok(Some(origin))
    }
}

/// A digest of a directory's names and CIDs that does not depend on their order: the sum of the
/// entries' sha2-256 hashes, as two little-endian halves.
#[derive(Debug, Clone, Copy, Default)]
pub struct EntriesDigest([u128; 2]);

impl EntriesDigest {
    /// Adds the entry `name`, which links to `target`.
    pub fn add(&mut self, name: &[u8], target: &Cid) {
        let hash = cid::sha256(&[&cid::bytes(target), name].concat());
        for (sum, half) in self.0.iter_mut().zip(hash.as_chunks().0) {
            *sum = sum.wrapping_add(u128::from_le_bytes(*half));
        }
    }

    /// Returns the digest in the form of [`Origin::state`].
    pub fn state(&self) -> String {
        let Self([first_half, second_half]) = self;
        format!("{first_half:032x}{second_half:032x}")
    }
}

/// Removes an inode's origin. The caller stores `inode`.
pub(crate) fn remove_origin(tx: &mut Tx<'_>, ino: Ino, inode: &mut InodeRecord) -> Result<()> {
    tx.remove(keys::under(keys::XATTR, ino, ATTRIBUTE));
    inode.has_xattrs = tx.first_key_with_prefix(&keys::number(keys::XATTR, ino.0))?.is_some();
    Ok(())
}

impl TreeView<'_> {
    /// Returns the origin stored for an inode. The caller must compare [`Origin::state`] to learn
    /// whether it still applies.
    pub fn origin(&self, ino: Ino, inode: &InodeRecord) -> Result<Option<Origin>> {
        if !inode.has_xattrs {
            return Ok(None);
        }

        let key = keys::under(keys::XATTR, ino, ATTRIBUTE);
        Origin::decode(&key, self.rows.get(&key)?)
    }
}
