//! The options for creating, opening and recovering a volume.

use std::path::PathBuf;

use crate::config::{LocalChange, LocalRole};
use crate::content::Profile;
use crate::protocol::failure::{Failure, usage};
use crate::replication::Policy;
use crate::types::{AccessTimes, VolumeId};

/// How a volume is opened.
#[derive(Debug, Clone, Default)]
pub struct VolumeMode {
    /// No changes of files.
    pub read_only: bool,
    /// Of what a read moves the time of access.
    pub access_times: AccessTimes,
    /// Replaces parts of the stored policy, for this opening only.
    pub policy_override: String,
    /// Where it will be mounted, to refuse overlaps.
    pub mountpoint: Option<PathBuf>,
    /// A daemon opens it that others ask, mounted or not.
    pub is_served: bool,
}

/// What a new volume starts with.
#[derive(Debug, Clone)]
pub struct CreateOptions {
    /// URLs of backends.
    pub backends: Vec<String>,
    /// The policy.
    pub policy: Policy,
    /// The profile.
    pub profile: Profile,
    /// What the local store is.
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

/// What a recovery needs.
#[derive(Debug, Clone)]
pub struct RecoverOptions {
    /// URL of the backend that has everything.
    pub from: String,
    /// Which volume, when several lie there.
    pub volume_id: Option<VolumeId>,
    /// What the local store is.
    pub local: LocalChange,
}

/// Whether the local store may become what is asked for. Without a backend nothing
/// could ever leave a cache, and no write be acknowledged.
///
/// # Errors
/// `Usage`, with what to do.
pub(crate) fn check_local(
    change: &LocalChange,
    now: LocalRole,
    backends: usize,
) -> Result<(), Failure> {
    let role = change.check(now).map_err(usage)?;
    if role == LocalRole::Cache && change.role.is_some() && backends == 0 {
        return Err(usage(
            "a cache keeps what backends have, and this volume has none: name one (--backend URL), or leave the local store a replica",
        ));
    }
    Ok(())
}
