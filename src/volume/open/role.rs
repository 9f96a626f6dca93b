//! Defines the role of a session: whether it writes the volume, follows another machine or only
//! reads.
//!
//! A cluster's node starts a new session whenever its role changes.

use std::sync::Arc;

use cairnfs_base::types::AccessTimes;
use cairnfs_replication::Follower;

use crate::options::VolumeMode;
use crate::startup::StartOptions;

/// The role of a session. It is decided once, when the metadata is open.
pub(super) enum Role {
    /// Owns the volume, and writes to its backends.
    Writer {
        /// Present if this machine was a follower until now, and continues with that tree.
        promoted: Option<Arc<Follower>>,
    },
    /// Mirrors the tree of another machine.
    Follower(Arc<Follower>),
    /// A cluster's node that shows the tree that it wrote as the leader, and accepts no changes.
    Standby,
    /// Uses this directory's own state, and writes to no backend.
    Reader,
}

impl Role {
    /// Derives the role from the start options. `follower` is present if the tree has been
    /// following another machine's.
    pub fn decide(start: &StartOptions, follower: Option<Arc<Follower>>) -> Self {
        match follower {
            promoted if start.intent.writes() => Self::Writer { promoted },
            Some(follower) => Self::Follower(follower),
            None if start.node.is_some() => Self::Standby,
            None => Self::Reader,
        }
    }

    pub fn is_writer(&self) -> bool {
        matches!(self, Self::Writer { .. })
    }

    pub fn is_standby(&self) -> bool {
        matches!(self, Self::Standby)
    }

    pub fn follower(&self) -> Option<&Arc<Follower>> {
        if let Self::Follower(follower) = self { Some(follower) } else { None }
    }

    /// Removes from the requested mode what this role cannot do.
    pub fn restrict(&self, mode: VolumeMode) -> VolumeMode {
        match self {
            Self::Follower(_) => VolumeMode { read_only: true, ..mode },
            Self::Standby => VolumeMode { access_times: AccessTimes::None, ..mode },
            Self::Writer { .. } | Self::Reader => mode,
        }
    }
}
