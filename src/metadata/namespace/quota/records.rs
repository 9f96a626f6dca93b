//! Quota limits and usage, and their stored forms.
//!
//! A directory's limits are stored as text in an extended attribute, for example
//! `bytes=1024,inodes=10`, and its usage as a [`UsageRecord`]. An unlinked inode has no directory
//! from which to derive its quotas, so an [`OrphanRecord`] lists them.

use std::fmt;
use std::str::FromStr;

use cairnfs_base::types::Ino;
use serde::{Deserialize, Serialize};

use crate::error::MetadataError;
use crate::records::{Stored, decode, encode};

/// The extended attribute that holds a directory's limits. Users cannot list or set it.
pub(crate) const XATTR: &[u8] = b"system.cairn.quota";

/// The limits of a quota. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QuotaLimits {
    /// Maximum total size of regular files.
    pub bytes: Option<u64>,
    /// Maximum number of inodes of any type.
    pub inodes: Option<u64>,
}

impl fmt::Display for QuotaLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if let Some(bytes) = self.bytes {
            parts.push(format!("bytes={bytes}"));
        }
        if let Some(inodes) = self.inodes {
            parts.push(format!("inodes={inodes}"));
        }
        f.write_str(&parts.join(","))
    }
}

impl FromStr for QuotaLimits {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut limits = Self::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let invalid = || format!("invalid quota limit `{part}`");
            let (name, number) = part.split_once('=').ok_or_else(invalid)?;
            let number = Some(number.parse().map_err(|_| invalid())?);
            match name {
                "bytes" => limits.bytes = number,
                "inodes" => limits.inodes = number,
                _ => return Err(invalid()),
            }
        }

        Ok(limits)
    }
}

/// A quota and its current usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaUsage {
    /// The directory that the quota is set on.
    pub ino: Ino,
    /// The configured limits.
    pub limits: QuotaLimits,
    /// Bytes used, including writes that are not committed yet.
    pub bytes: u64,
    /// Inodes used.
    pub inodes: u64,
}

/// The stored usage of a quota, in the table `keys::USAGE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsageRecord {
    pub bytes: u64,
    pub inodes: u64,
    /// False until the initial count of a new quota has finished.
    pub counted: bool,
}

/// The quotas that an unlinked inode is still charged to, in the table `keys::ORPHAN`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrphanRecord {
    pub quotas: Vec<Ino>,
}

impl Stored for UsageRecord {}

impl Stored for OrphanRecord {}

/// The whole row of an orphan that is not charged to any quota is this single byte.
const UNCHARGED_ORPHAN: u8 = 1;

/// Encodes the row of an *orphan*, an inode that is unlinked or not yet linked.
pub(crate) fn orphan_row(quotas: &[Ino]) -> Vec<u8> {
    match quotas {
        [] => vec![UNCHARGED_ORPHAN],
        quotas => encode(&OrphanRecord { quotas: quotas.to_vec() }),
    }
}

/// Decodes the output of [`orphan_row`].
pub(super) fn orphan_quotas(key: &[u8], row: &[u8]) -> Result<Vec<Ino>, MetadataError> {
    match row {
        [UNCHARGED_ORPHAN] => Ok(Vec::new()),
        row => Ok(decode::<OrphanRecord>(key, row)?.quotas),
    }
}
