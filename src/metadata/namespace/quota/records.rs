//! Quota limits and usage, and their stored forms.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::metadata::error::MetadataError;
use crate::metadata::records::{Stored, decode, encode};
use crate::types::Ino;

/// The attribute that holds a directory's limits. Not listed, nor set by name.
pub(crate) const XATTR: &[u8] = b"system.cairn.quota";

/// Upper bounds; `None` is no bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct QuotaLimits {
    /// Sum of the lengths of regular files.
    pub bytes: Option<u64>,
    /// Files, directories and all others.
    pub inodes: Option<u64>,
}

impl fmt::Display for QuotaLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = [("bytes", self.bytes), ("inodes", self.inodes)];
        let texts = parts.iter().filter_map(|(name, n)| n.map(|n| format!("{name}={n}")));
        f.write_str(&texts.collect::<Vec<_>>().join(","))
    }
}

impl FromStr for QuotaLimits {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut limits = Self::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let bad = || format!("`{part}` is no limit");
            let (name, number) = part.split_once('=').ok_or_else(bad)?;
            let number = Some(number.parse().map_err(|_| bad())?);
            match name {
                "bytes" => limits.bytes = number,
                "inodes" => limits.inodes = number,
                _ => return Err(bad()),
            }
        }
        Ok(limits)
    }
}

/// A quota and what is used of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaUsage {
    /// Its directory.
    pub ino: Ino,
    /// Its limits.
    pub limits: QuotaLimits,
    /// Bytes below it, what is staged included.
    pub bytes: u64,
    /// Inodes below it.
    pub inodes: u64,
}

/// Row `U`: what is used of a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsageRecord {
    pub bytes: u64,
    pub inodes: u64,
    /// False from the setting of a quota until what was there is counted.
    pub counted: bool,
}

/// Row `O` of an inode without a name that is charged to quotas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrphanRecord {
    pub quotas: Vec<Ino>,
}

impl Stored for UsageRecord {}

impl Stored for OrphanRecord {}

/// The stored form of row `O`; of an inode that no quota counts, a lone byte 1.
pub(crate) fn orphan_row(quotas: &[Ino]) -> Vec<u8> {
    match quotas {
        [] => vec![1],
        quotas => encode(&OrphanRecord { quotas: quotas.to_vec() }),
    }
}

pub(super) fn orphan_quotas(key: &[u8], row: &[u8]) -> Result<Vec<Ino>, MetadataError> {
    match row {
        [1] => Ok(Vec::new()),
        row => Ok(decode::<OrphanRecord>(key, row)?.quotas),
    }
}
