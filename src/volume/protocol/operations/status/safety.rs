//! The part of `cairn status` that says whether the volume could be recovered without this machine.
//!
//! [`Safety`] lists each [`Condition`] that prevents a full recovery, and the part of the volume
//! that each backend could restore by itself. [`ConditionKind::state`] says how a condition limits
//! the volume's state. The `Display` implementations give the phrases in which these facts are
//! shown.
//!
//! A recovery needs the files' data and a checkpoint.

use std::time::Duration;

use cairnfs_base::types::input::duration::format_duration;
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::macros::named_enum;
use cairnfs_base::types::{ByteSize, counted, grouped};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::report::{Health, VolumeState};

/// The volume's state, summary, next step and alarms, for monitoring.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct HealthReport {
    /// The state, its summary and the active alarms.
    #[serde(flatten)]
    pub health: Health,
    /// The action to take next. Null if the state is `ok` and no alarm is active.
    #[serde(default)]
    pub next_step: Option<String>,
}

/// Whether all acknowledged writes could be recovered from the backends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Safety {
    /// The conditions that prevent a full recovery, most serious first.
    pub conditions: Vec<Condition>,
    /// One entry per backend, excluding the local store.
    pub backends: Vec<BackendCoverage>,
    /// The unresolved conflicts, oldest first.
    pub conflicts: Vec<ConflictSummary>,
    /// Warnings about the configuration.
    pub warnings: Vec<String>,
    /// Facts about the configuration that do not affect the state, each with its remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The restore points that are kept from expiring, the newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<Hold>,
    /// Ids of the backends that take no new files, because they would publish them in plaintext
    /// and lack `public=1`.
    pub public_backends: Vec<String>,
    /// The backends and backup targets with Object Lock, the earliest expiry first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub locks: Vec<LockExpiry>,
    /// The removable disks that are away and not overdue, the longest absence first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unplugged: Vec<UnpluggedDisk>,
    /// The state is not `ok` only because such a disk is away, and all files can be read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_disk: bool,
    /// The state is not `ok` only because of a schedule or a backup. The files have their copies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub backups_only: bool,
    /// Changes to open files that are on no backend yet.
    pub unreplicated: UnreplicatedChanges,
    /// Committed data in the replication queue; absent while the queue is empty.
    pub backlog: Option<Backlog>,
    /// Age of the oldest closed file or name that is on no backend yet, in milliseconds.
    pub lag_ms: u64,
    /// Number of files that the journal protects until their blocks are replicated.
    pub journal_files: u64,
    /// Present if this mount follows another machine's writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub following: Option<Following>,
}

/// A restore point that is kept from expiring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Hold {
    /// The point's name, for `cairn restore --at`.
    pub name: String,
    /// The point's time (RFC 3339).
    pub time: String,
    /// Number of its files that a mass change overwrote or deleted. Null for other holds.
    pub lost_files: Option<u64>,
    /// Seconds of mounted time until it may expire. Null if it is held until it is released.
    pub remaining_s: Option<u64>,
    /// A full disk has dropped the only copy of some of its files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub incomplete: bool,
}

impl std::fmt::Display for Hold {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of {}", self.name, local_time(&self.time))?;
        if let Some(lost) = self.lost_files {
            write!(
                f,
                ", from before at least {} overwritten or deleted",
                counted(lost, "file was", "files were")
            )?;
        }

        if self.incomplete {
            write!(f, "; it is incomplete, because the disk had no space for some of its files")?;
        }

        match self.remaining_s {
            Some(seconds) => {
                write!(f, "; it stays for {}", format_duration(Duration::from_secs(seconds)))
            }
            None => write!(f, "; it stays until it is released"),
        }
    }
}

/// A removable disk that is unplugged or ejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnpluggedDisk {
    /// The backend's id.
    pub id: String,
    /// How long it has been away, in seconds.
    pub away_s: u64,
    /// Number of files of which it has no copy.
    pub missing_files: u64,
    /// Human-readable description, in one sentence.
    pub detail: String,
    /// How to bring it up to date, in one sentence.
    pub remedy: String,
}

/// When the first Object Lock of a backend or a backup target ends, unless it is renewed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct LockExpiry {
    /// The time (RFC 3339).
    pub until: String,
    /// The backend's id, or the target's address.
    pub name: String,
}

impl LockExpiry {
    pub fn new(name: String, until: std::time::SystemTime) -> Self {
        Self { until: humantime::format_rfc3339_seconds(until).to_string(), name }
    }
}

/// The position and lag of a follower.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Following {
    /// Number of the last checkpoint or journal record that the mount shows. It never decreases.
    pub sequence: u64,
    /// The mount shows every write that was acknowledged this many milliseconds ago. Null until its
    /// first complete update.
    pub lag_ms: Option<u64>,
    /// Why the last update was incomplete.
    pub problem: Option<String>,
}

impl std::fmt::Display for Following {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "at change {}, ", self.sequence)?;
        match self.lag_ms {
            Some(ms) => write!(f, "at most {} behind the writer", lag_text(ms)),
            None => f.write_str("not compared with the writer yet"),
        }
    }
}

/// Formats a lag, with tenths of a second below a minute.
pub fn lag_text(ms: u64) -> String {
    let seconds = ms / 1000;
    if seconds >= 60 {
        return format_duration(Duration::from_secs(seconds));
    }

    let tenths = ms % 1000 / 100;
    format!("{seconds}.{tenths} s")
}

/// The size and age of the replication queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Backlog {
    /// Total size of the queued files, in bytes.
    pub bytes: u64,
    /// Age of the oldest queue entry, in seconds.
    pub oldest_s: u64,
    /// Only the head of a long queue was read, so both figures are lower bounds.
    pub partial: bool,
}

impl std::fmt::Display for Backlog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let bound = if self.partial { "at least " } else { "" };
        let age = format_duration(Duration::from_secs(self.oldest_s));
        write!(f, "{bound}{} to upload; the oldest entry is {bound}{age} old", ByteSize(self.bytes))
    }
}

/// Data written to files since their last commit, which hands it to the replication queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnreplicatedChanges {
    /// The number of such files.
    pub files: u64,
    /// Bytes written to them, at most their size.
    pub bytes: u64,
    /// The age of the oldest change, in seconds.
    pub oldest_s: u64,
}

impl std::fmt::Display for UnreplicatedChanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let files = counted(self.files, "file", "files");
        let age = format_duration(Duration::from_secs(self.oldest_s));
        let bytes = ByteSize(self.bytes);
        write!(f, "{bytes} in {files} not replicated yet; the oldest change is {age} old")
    }
}

/// One reason why the volume is not `ok`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Condition {
    /// Stable identifier of the condition.
    pub kind: ConditionKind,
    /// Human-readable description, in one sentence.
    pub detail: String,
}

named_enum! {
    /// The kinds of [`Condition`].
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum ConditionKind {
        /// This mount has lost ownership and accepts no writes.
        Fenced = "fenced",
        /// Two copies of the volume have diverged.
        Conflict = "conflict",
        /// Some files have no good copy in a reachable location.
        UnreadableFiles = "unreadable_files",
        /// No backend has a checkpoint with all acknowledged changes.
        CheckpointNotReplicated = "checkpoint_not_replicated",
        /// Some files have no trusted replica outside the volume's own disk.
        LocalOnlyFiles = "local_only_files",
        /// A backend is on another host, but some files or changes are only on this machine.
        NoOffMachineCopy = "no_off_machine_copy",
        /// Syncs at `LOCAL_DURABILITY` wait for the next checkpoint.
        LocalSyncs = "local_syncs",
        /// Changes to open files remain uncommitted long after `commit.replicate_open_s`.
        OpenFilesOverdue = "open_files_overdue",
        /// A backend has newer changes, which the next mount fast-forwards to. Or a follower or a
        /// cluster's node is not receiving the writer's changes.
        Behind = "behind",
        /// A backend has just reconnected and has not been compared with the volume yet, or a new
        /// one has no checkpoint yet.
        BackendUnchecked = "backend_unchecked",
        /// A recovery could not start from a backend, and the repair has failed.
        RecoveryCheckFailed = "recovery_check_failed",
        /// The blocks of some recovered files have not been looked for yet.
        RecoveryUnverified = "recovery_unverified",
        /// A read has met damage in the local metadata.
        MetadataDamaged = "metadata_damaged",
        /// A backend takes no new files, because it would publish them and lacks `public=1`.
        PublicBackend = "public_backend",
        /// A backup of the volume is known to be damaged.
        BackupDamaged = "backup_damaged",
        /// The last run of a schedule has failed.
        ScheduleFailed = "schedule_failed",
        /// A schedule has missed its runs, or its removable target has been away for too long.
        ScheduleOverdue = "schedule_overdue",
        /// A schedule does not run until the owner confirms it.
        ScheduleDisabled = "schedule_disabled",
        /// Anyone who reaches the cluster's etcd can join, and the network is not declared trusted.
        OpenCluster = "open_cluster",
    }
}

impl ConditionKind {
    /// Returns the best state that a volume with this condition can have.
    #[must_use]
    pub fn state(self) -> VolumeState {
        if self.needs_operator() || self == Self::CheckpointNotReplicated {
            VolumeState::AtRisk
        } else {
            VolumeState::Degraded
        }
    }

    /// Returns whether the condition needs an operator, because replication alone cannot clear it.
    #[must_use]
    pub fn needs_operator(self) -> bool {
        matches!(
            self,
            Self::Fenced | Self::Conflict | Self::UnreadableFiles | Self::MetadataDamaged
        )
    }
}

/// The part of the volume that one backend could restore by itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackendCoverage {
    /// The backend's id.
    pub id: String,
    /// Whether the backend has every file and the latest checkpoint.
    pub complete: bool,
    /// Number of files with a trusted replica on the backend. Empty files need none.
    pub files: u64,
    /// Files in the volume, including those that only snapshots keep.
    pub total_files: u64,
    /// Both numbers include earlier versions that snapshots keep.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub counts_versions: bool,
    /// Whether the backend's newest checkpoint contains every acknowledged change.
    pub checkpoint: bool,
    /// When a check last found that a recovery could start from the backend (RFC 3339).
    #[serde(default)]
    pub recovery_checked: Option<String>,
    /// The last state of which the backend has every file. Null if none is known.
    #[serde(default)]
    pub whole: Option<WholeCoverage>,
}

/// The last whole state of a backend, which `cairn recover --whole` reaches from it alone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WholeCoverage {
    /// The moment of that state (RFC 3339).
    pub time: String,
    /// Number of present files that the backend has yet to receive.
    pub waiting_files: u64,
    /// Number of present files that it will not receive, because of their rules or their loss.
    #[serde(default)]
    pub omitted_files: u64,
}

impl std::fmt::Display for WholeCoverage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "restores everything as of {}", local_time(&self.time))?;
        if self.omitted_files > 0 {
            let files = counted(self.omitted_files, "file", "files");
            write!(f, ", except {files} (unpinned, excluded or lost)")?;
        }

        match self.waiting_files {
            0 => Ok(()),
            count => write!(f, "; {} waiting", counted(count, "newer file is", "newer files are")),
        }
    }
}

impl std::fmt::Display for BackendCoverage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.complete {
            return f.write_str("complete");
        }

        let total = if self.counts_versions {
            counted(self.total_files, "version", "versions")
        } else {
            counted(self.total_files, "file", "files")
        };
        let suffix = if self.checkpoint { "" } else { ", old checkpoint" };
        write!(f, "{} of {total}{suffix}", grouped(self.files))
    }
}

/// The other side of a conflict.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConflictSummary {
    /// Id of the conflict in `cairn conflict` commands.
    pub id: String,
    /// CID of the other side's manifest.
    pub cid: String,
    /// Time of the other side's last checkpoint (RFC 3339).
    pub written: String,
    /// Number of files on the other side.
    pub files: u64,
    /// Total size of those files, in bytes.
    pub bytes: u64,
    /// False if its checkpoint is damaged, so that it can only be discarded.
    pub readable: bool,
}
