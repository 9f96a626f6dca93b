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

    /// Parses a name returned by [`Severity::as_str`], or `warn`, in any letter case.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let name = name.trim();
        let name = if name.eq_ignore_ascii_case("warn") { "warning" } else { name };
        Self::ALL.into_iter().find(|severity| severity.as_str().eq_ignore_ascii_case(name))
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
    Recover, "recover", Notice, "the volume was recovered from a backend";
    PolicySet, "policy_set", Notice, "a policy was set";
    PolicyRemoved, "policy_removed", Notice, "a policy was removed";
    QuotaSet, "quota_set", Notice, "a directory quota was set";
    QuotaRemoved, "quota_removed", Notice, "a directory quota was removed";
    SnapshotCreated, "snapshot_created", Notice, "a snapshot was created";
    SnapshotRemoved, "snapshot_removed", Notice, "a snapshot was removed";
    CopyPlaced, "copy_placed", Info, "a location acknowledged a new copy";
    CopyVerified, "copy_verified", Info, "a copy was read back and verified";
    CopyCorrupt, "copy_corrupt", Warning, "a copy is corrupt";
    CopyLost, "copy_lost", Warning, "a copy is missing";
    CopyRepaired, "copy_repaired", Notice, "a corrupt or missing copy was repaired";
    BlockRepaired, "block_repaired", Notice, "a corrupt block was found during a read and repaired";
    CopyReleased, "copy_released", Info, "a copy was released";
    ContentAtRisk, "content_at_risk", Alarm, "a file's content has no known good copy";
    WriteLost, "write_lost", Alarm, "synced data was lost from the local disk; the file reverted to its previous version";
    PinRemoved, "pin_removed", Notice, "a pin is no longer needed";
    QueuePaused, "queue_paused", Notice, "replication was paused for one or all backends";
    QueueResumed, "queue_resumed", Notice, "replication was resumed for one or all backends";
    QueueCancelled, "queue_cancelled", Notice, "replication of a pin was suspended for a day";
    RoundFailed, "round_failed", Warning, "an upload failed and will be retried";
    BlockCollected, "block_collected", Info, "garbage collection removed blocks";
    CollectionAborted, "collection_aborted", Warning, "garbage collection stopped early and removed no further blocks";
    BackendAdded, "backend_added", Notice, "a backend was added";
    BackendRemoved, "backend_removed", Notice, "a backend was removed";
    BackendDegraded, "backend_degraded", Warning, "a backend is returning errors";
    BackendDown, "backend_down", Warning, "a backend is unreachable";
    BackendBack, "backend_back", Notice, "a backend is accepting copies again";
    BackendFull, "backend_full", Warning, "a backend is full";
    BackendReadOnly, "backend_read_only", Warning, "a backend is read-only";
    BackendDraining, "backend_draining", Notice, "a backend is being drained";
    BackendDrained, "backend_drained", Notice, "a backend no longer holds any required copies";
    LocalRole, "local_role", Notice, "the local store's role changed to cache or replica";
    MoveStarted, "move_started", Notice, "a migration of copies started";
    MoveFinished, "move_finished", Notice, "a migration of copies finished";
    HealStarted, "heal_started", Notice, "lost copies are being recreated elsewhere";
    HealFinished, "heal_finished", Notice, "lost copies were recreated";
    ScrubFinished, "scrub_finished", Info, "copies were scrubbed in the last hour";
    ScrubMismatch, "scrub_mismatch", Warning, "a scrub found a corrupt or missing copy";
    AlarmRaised, "alarm_raised", Alarm, "an alarm needs an operator's attention";
    AlarmCleared, "alarm_cleared", Notice, "an alarm was cleared";
    TokenCreated, "token_created", Notice, "an HTTP API token was created";
    SettingChanged, "setting_changed", Notice, "a command changed a setting in cairn.toml";
    TokenRevoked, "token_revoked", Notice, "an HTTP API token was revoked";
    HttpChange, "http_change", Notice, "a change was requested over HTTP";
    HookFailed, "hook_failed", Warning, "a hook failed to deliver an alarm";
    EventsDropped, "events_dropped", Warning, "events were dropped because there were too many to record";
}

impl EventKind {
    /// Parses a name returned by [`EventKind::as_str`]. Returns `None` for a kind from a newer
    /// version.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.as_str() == name)
    }
}
