//! Requests and responses of `cairn quota`.
//!
//! A *quota* limits the bytes or the inodes, or both, below a directory.

use cairnfs_base::types::Ino;
use cairnfs_base::types::error::{Result, usage};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// Sets a directory's quota.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetQuota {
    /// The directory to limit.
    pub path: Vec<u8>,
    /// Size limit in bytes. 0 removes the limit and `None` keeps it.
    pub bytes: Option<u64>,
    /// Inode limit. 0 removes the limit and `None` keeps it.
    pub inodes: Option<u64>,
}

impl Request for SetQuota {
    const NAME: &'static str = "quota_set";
    type Response = Quota;

    fn validate(&self) -> Result<()> {
        if self.bytes.is_none() && self.inodes.is_none() {
            return Err(usage("no limit specified: give --size, --inodes or both"));
        }
        Ok(())
    }
}

/// Returns the quotas that apply to a path.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShowQuotas {
    /// The path to inspect.
    pub path: Vec<u8>,
}

request!(ShowQuotas, "quota_show", Quotas, read_only);

/// Lists the quotas at and below a path.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListQuotas {
    /// Root of the subtree to list.
    pub path: Vec<u8>,
}

request!(ListQuotas, "quota_list", Quotas, read_only);

/// Removes a directory's quota.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveQuota {
    /// The directory that has the quota.
    pub path: Vec<u8>,
}

request!(RemoveQuota, "quota_remove", RemovedQuota);

/// A directory's limits and usage.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Quota {
    /// Path of the directory.
    pub path: String,
    /// Inode number of the directory.
    #[schema(value_type = u64)]
    pub inode: Ino,
    /// Total length of the files below the directory.
    pub used_bytes: u64,
    /// Limit of `used_bytes`, if there is one.
    pub limit_bytes: Option<u64>,
    /// `used_bytes` as a percentage of its limit; below 100 until the limit is reached.
    pub bytes_percent: Option<u64>,
    /// Number of inodes below the directory.
    pub used_inodes: u64,
    /// Limit of `used_inodes`, if there is one.
    pub limit_inodes: Option<u64>,
    /// `used_inodes` as a percentage of its limit.
    pub inodes_percent: Option<u64>,
}

/// The quotas found for a path.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Quotas {
    /// The requested path.
    pub path: String,
    /// The quotas.
    pub quotas: Vec<Quota>,
}

/// The response to [`RemoveQuota`].
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RemovedQuota {
    /// The directory that had the quota.
    pub path: String,
}
