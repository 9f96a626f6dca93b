//! Event kinds and severities.

use serde::{Deserialize, Serialize};

/// The severity of an event.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Routine operation.
    #[default]
    Info = 0,
    /// An administrative action or a completed repair.
    Notice = 1,
    /// A problem that heals itself unless something else fails.
    Warning = 2,
    /// Data is or will be at risk, and an operator must act.
    Alarm = 3,
}

impl Severity {
    /// All severities, in ascending order.
    pub const ALL: [Self; 4] = [Self::Info, Self::Notice, Self::Warning, Self::Alarm];

    /// Returns the name used in JSON and Parquet.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Notice => "notice",
            Self::Warning => "warning",
            Self::Alarm => "alarm",
        }
    }

    /// Parses a name returned by [`Severity::as_str`].
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|severity| severity.as_str() == name)
    }
}

/// Declares each kind once: variant, stable name, severity, meaning.
macro_rules! kinds {
    ($($variant:ident, $name:literal, $severity:ident, $help:literal;)*) => {
        /// The kind of an event. Names are persisted and must never change. Files may contain kinds
        /// from newer versions, which are displayed verbatim.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum EventKind {
            $(#[doc = $help] $variant,)*
        }

        impl EventKind {
            /// All kinds known to this version.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name used in JSON and Parquet.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns the severity of events of this kind.
            #[must_use]
            pub fn severity(self) -> Severity {
                match self { $(Self::$variant => Severity::$severity,)* }
            }

            /// Returns a human-readable description.
            #[must_use]
            pub fn help(self) -> &'static str {
                match self { $(Self::$variant => $help,)* }
            }
        }
    };
}

kinds! {
    Mount, "mount", Info, "the volume was mounted";
    Unmount, "unmount", Info, "the volume was unmounted";
    Recover, "recover", Notice, "the volume was made anew from a backend";
    PolicySet, "policy_set", Notice, "a policy was set";
    PolicyRemoved, "policy_removed", Notice, "a policy was removed";
    QuotaSet, "quota_set", Notice, "limits of a directory were set";
    QuotaRemoved, "quota_removed", Notice, "limits of a directory were removed";
    SnapshotCreated, "snapshot_created", Notice, "a directory was kept as it was";
    SnapshotRemoved, "snapshot_removed", Notice, "a snapshot was removed";
    CopyPlaced, "copy_placed", Info, "a place said that it has a content";
    CopyVerified, "copy_verified", Info, "a copy was read back and is good";
    CopyCorrupt, "copy_corrupt", Warning, "a copy has wrong bytes";
    CopyLost, "copy_lost", Warning, "a copy is not there any more";
    CopyRepaired, "copy_repaired", Notice, "a copy that was bad or gone is good again";
    BlockRepaired, "block_repaired", Notice, "a reader found a block with wrong bytes; good ones took its place";
    CopyReleased, "copy_released", Info, "a copy was given up";
    ContentAtRisk, "content_at_risk", Alarm, "no good copy of a content is known";
    WriteLost, "write_lost", Alarm, "what a sync had acknowledged is gone from the local disk; the file is as before";
    PinRemoved, "pin_removed", Notice, "a content is not wanted any more";
    QueuePaused, "queue_paused", Notice, "the queue, or a backend's part of it, is held";
    QueueResumed, "queue_resumed", Notice, "the queue, or a backend's part of it, goes on";
    QueueCancelled, "queue_cancelled", Notice, "what a content lacks is not made for a day";
    RoundFailed, "round_failed", Warning, "a content could not be sent; it is tried again";
    BlockCollected, "block_collected", Info, "a collection removed blocks";
    CollectionAborted, "collection_aborted", Warning, "a collection ended early, and removed nothing more";
    BackendAdded, "backend_added", Notice, "a backend was added";
    BackendRemoved, "backend_removed", Notice, "a backend was removed";
    BackendDegraded, "backend_degraded", Warning, "a backend answers with errors";
    BackendDown, "backend_down", Warning, "a backend does not answer";
    BackendBack, "backend_back", Notice, "a backend takes copies again";
    BackendFull, "backend_full", Warning, "a backend has no room";
    BackendReadOnly, "backend_read_only", Warning, "a backend takes no writes";
    BackendDraining, "backend_draining", Notice, "copies leave a backend";
    BackendDrained, "backend_drained", Notice, "a backend holds nothing that is needed";
    LocalRole, "local_role", Notice, "the local store became a cache, or a replica";
    MoveStarted, "move_started", Notice, "copies are to move from places to others";
    MoveFinished, "move_finished", Notice, "no copy is left to be moved";
    HealStarted, "heal_started", Notice, "lost copies are made anew elsewhere";
    HealFinished, "heal_finished", Notice, "lost copies were made anew";
    ScrubFinished, "scrub_finished", Info, "copies were read back, in the last hour";
    ScrubMismatch, "scrub_mismatch", Warning, "a scrub found a bad copy, or none";
    AlarmRaised, "alarm_raised", Alarm, "somebody has to act";
    AlarmCleared, "alarm_cleared", Notice, "the cause of an alarm is gone";
    TokenCreated, "token_created", Notice, "a token of the HTTP API was made";
    SettingChanged, "setting_changed", Notice, "a value of cairn.toml was changed by a command";
    TokenRevoked, "token_revoked", Notice, "a token of the HTTP API was ended";
    HttpChange, "http_change", Notice, "somebody asked for a change over HTTP";
    HookFailed, "hook_failed", Warning, "an alarm could not be told";
    EventsDropped, "events_dropped", Warning, "more happened than could be recorded";
}

impl EventKind {
    /// Parses a name returned by [`EventKind::as_str`]. Returns `None` for a kind from a newer
    /// version.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.as_str() == name)
    }
}
