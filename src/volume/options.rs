//! The options for creating, opening and recovering a volume.

use std::path::PathBuf;

use cairnfs_base::content::Profile;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{AccessTimes, VolumeId};
use cairnfs_replication::Policy;

use crate::config::{LocalChange, LocalRole};

/// Options for opening a volume.
#[derive(Debug, Clone, Default)]
pub struct VolumeMode {
    /// Reject changes to files.
    pub read_only: bool,
    /// When reads update access times.
    pub access_times: AccessTimes,
    /// Policy options that override the stored policy until the volume is closed.
    pub policy_override: String,
    /// The intended mount point, used to reject backends that overlap it.
    pub mountpoint: Option<PathBuf>,
    /// Whether a daemon opens the volume to serve requests, with or without a mount.
    pub is_served: bool,
}

/// Initial settings of a new volume.
#[derive(Debug, Clone)]
pub struct CreateOptions {
    /// Backend URLs.
    pub backends: Vec<String>,
    /// Default replication policy.
    pub policy: Policy,
    /// Content profile, which determines how files are encoded as blocks.
    pub profile: Profile,
    /// Role and cache size of the local store.
    pub local: LocalChange,
}

impl CreateOptions {
    /// Options for a volume with these backend URLs, and the defaults of `cairn init`.
    #[must_use]
    pub fn new(backends: Vec<String>) -> Self {
        Self {
            backends,
            policy: Policy::default(),
            profile: Profile::UNIXFS_V1_2025,
            local: LocalChange::default(),
        }
    }
}

/// Options for recovering a volume from its backends.
#[derive(Debug, Clone)]
pub struct RecoverOptions {
    /// URL of the backend to recover from.
    pub from: String,
    /// The volume to recover, if the backend holds several.
    pub volume_id: Option<VolumeId>,
    /// Role and cache size of the local store.
    pub local: LocalChange,
}

impl RecoverOptions {
    /// The number of backends that are known before a checkpoint is loaded: only `from`.
    pub(super) const KNOWN_BACKENDS: usize = 1;
}

/// Validates a change to the local store's role. A cache requires a backend: without one, nothing
/// could be evicted and no write could be acknowledged.
///
/// # Errors
/// `Usage`, with a suggested fix.
pub fn check_local(change: &LocalChange, current_role: LocalRole, backends: usize) -> Result<()> {
    let role = change.check(current_role).map_err(usage)?;
    if role == LocalRole::Cache && change.role.is_some() && backends == 0 {
        return Err(usage(
            "a cache needs a backend, and this volume has none; add one (--backend URL) or keep \
             the local store as a replica",
        ));
    }
    Ok(())
}
