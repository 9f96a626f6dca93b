//! The record types stored in the metadata engine.
//!
//! Each record is stored as a version byte followed by its postcard encoding. The golden files
//! under `tests/fixtures/golden` fix every version permanently.

use cairnfs_base::types::{BackendId, Cid, FileKind, Ino, Name, Timestamp};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::MetadataError;

/// The stored attributes of an inode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRecord {
    /// File type.
    pub kind: FileKind,
    /// Permission bits, setuid, setgid, sticky (07777).
    pub mode: u32,
    /// Owner's user ID.
    pub uid: u32,
    /// Group ID.
    pub gid: u32,
    /// Device number of a device node (Linux encoding as FUSE passes it).
    pub rdev: u32,
    /// Hard link count. For a directory, 2 plus the number of subdirectories.
    pub nlink: u32,
    /// Size in bytes. For a symlink, the target length; for a directory, the total length of its
    /// entry names.
    pub size: u64,
    /// Last access time.
    pub atime: Timestamp,
    /// Last modification time.
    pub mtime: Timestamp,
    /// Last status change time, as defined by POSIX.
    pub ctime: Timestamp,
    /// Creation time.
    pub btime: Timestamp,
    /// Root of the sealed content, or of the original blocks of an imported directory. `None` for
    /// an empty file and for other inodes.
    pub content: Option<Cid>,
    /// Name of the profile that the content was built with; empty means the volume's profile. A
    /// different profile results from an import and lasts until the first modification.
    pub profile: String,
    /// Target of a symbolic link.
    pub target: Vec<u8>,
    /// Parent directory. For a file with several links this is one of its parents;
    /// `Tree::parents` returns all of them.
    pub parent: Ino,
    /// Whether the inode has any extended attribute. Avoids a lookup.
    pub has_xattrs: bool,
    /// The policy set on this inode, in the text form of `Policy`; empty inherits.
    pub policy: String,
    /// Number of entries in a directory.
    pub entries: u64,
    /// The cookie for a directory's next entry. Never decreases.
    pub next_cookie: u64,
    /// Incremented by each content commit, so that a sealer can detect that its result is stale.
    pub version: u64,
    /// Bytes in all-zero leaves, which occupy no space. May be too low (version 1 rows lack the
    /// field), but never too high.
    pub holes: u64,
    /// The most recent earlier content that a backend held: the file's own, or that of the file it
    /// replaced by rename. Recovery falls back on it if only the lost disk had the newest content.
    /// Set to [`of_nothing`](cairnfs_base::types::cid::of_nothing) if the file has since been acknowledged
    /// as empty.
    pub former: Option<Cid>,
    /// Whether an ignore rule applies to all of the inode's names.
    #[serde(skip)]
    pub is_ignored: bool,
}

impl InodeRecord {
    /// Returns the content that counts in [`ContentRecord::ignored_refs`]. The original blocks of an
    /// imported directory never do.
    pub fn ignored_content(&self) -> Option<Cid> {
        self.content.filter(|_| self.is_ignored && self.kind == FileKind::File)
    }

    /// Returns the content that counts in [`ContentRecord::refs`], and that saved states keep.
    pub fn protected_content(&self) -> Option<Cid> {
        self.content.filter(|_| self.ignored_content().is_none())
    }

    /// Returns the ctime that the file gets when data with this `mtime` is committed.
    ///
    /// If the record already has that mtime, a call such as utimensat(2) has set it, possibly to a
    /// time in the future, and the ctime stays. Any other mtime is the time of a later write.
    pub fn ctime_with(&self, mtime: Timestamp) -> Timestamp {
        if mtime == self.mtime { self.ctime } else { self.ctime.max(mtime) }
    }
}

/// A directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DentryRecord {
    /// The inode that the entry refers to.
    pub ino: Ino,
    /// File type, so that readdir does not have to load the inode.
    pub kind: FileKind,
    /// Position in the directory's order. Stable for the lifetime of the entry.
    pub cookie: u64,
}

/// A directory entry keyed by cookie, with everything that readdir needs in one row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrderRecord {
    pub name: Name,
    pub ino: Ino,
    pub kind: FileKind,
}

/// The state of one replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// The backend reports that it holds the replica, which has not been verified.
    Claimed = 0,
    /// The data was hashed and matched at the recorded time.
    Verified = 1,
    /// The data does not match its hash and needs repair.
    Corrupt = 2,
    /// The replica existed and is now missing.
    Lost = 3,
    /// The replica was released and no longer counts. Its blocks may remain until the location is
    /// garbage-collected.
    Released = 4,
}

impl CopyState {
    /// Returns the name used in JSON and Parquet.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Claimed => "claimed",
            Self::Verified => "verified",
            Self::Corrupt => "corrupt",
            Self::Lost => "lost",
            Self::Released => "released",
        }
    }
}

/// The method by which a replica was verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VerifyMethod {
    /// Not verified.
    None = 0,
    /// Hashed by Cairn while being written, then made durable.
    Written = 1,
    /// Read back in full and hashed.
    ReadBack = 2,
    /// The backend itself checks the hash of what it stores.
    Service = 3,
    /// The backend reports all blocks present. The interior nodes and a random sample of leaves
    /// were read back and hashed. On the entry of the local store, it means that every location was
    /// searched for the content in vain.
    Audit = 4,
}

impl VerifyMethod {
    /// Returns the name used in JSON and Parquet.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Written => "written",
            Self::ReadBack => "read_back",
            Self::Service => "service",
            Self::Audit => "audit",
        }
    }
}

/// One replica of a file's content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRecord {
    /// The location that holds the replica.
    pub backend: BackendId,
    /// Last known state.
    pub state: CopyState,
    /// When the state was last established.
    pub at: Timestamp,
    /// How the replica was verified.
    pub method: VerifyMethod,
}

/// A pin's replica count relative to its policy. Stored in the record, so that per-state counters
/// need no scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PinState {
    /// Fewer than `min` replicas.
    BelowMin = 0,
    /// At least `min` replicas, but fewer than `target`.
    BelowTarget = 1,
    /// Between `target` and `max` replicas.
    AtTarget = 2,
    /// More than `max` replicas.
    OverMax = 3,
}

impl PinState {
    /// Returns the name used in JSON and Parquet.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::BelowMin => "below_min",
            Self::BelowTarget => "below_target",
            Self::AtTarget => "at_target",
            Self::OverMax => "over_max",
        }
    }
}

/// The record of a root CID that files refer to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentRecord {
    /// Logical size in bytes.
    pub size: u64,
    /// Cumulative block bytes (dag-pb Tsize).
    pub tsize: u64,
    /// Blocks in the DAG, duplicates counted.
    pub blocks: u64,
    /// Number of inodes that refer to this root. At 0 it awaits garbage collection.
    pub refs: u64,
    /// Name of the profile that the DAG was built with.
    pub profile: String,
    /// Minimum number of replicas.
    pub min: u8,
    /// Target number of replicas.
    pub target: u8,
    /// Maximum number of replicas.
    pub max: u8,
    /// Replica count relative to these limits.
    pub pin: PinState,
    /// The known replicas, in any state.
    pub copies: Vec<CopyRecord>,
    /// Bytes in all-zero leaves; see [`InodeRecord::holes`].
    pub holes: u64,
    /// Sorted numbers of the policies that apply. Empty means the volume's default policy. See
    /// `src/docs/design/replication.md`, "Policies".
    pub policies: Vec<u32>,
    /// Creation time in Unix seconds, or 0 if unknown.
    pub created_s: i64,
    /// Last read time in Unix seconds, or 0 if unknown. Lags by up to an hour.
    pub accessed_s: i64,
    /// Number of ignored files with this root, which `refs` does not count. While there is one, the
    /// local store keeps all blocks, whether or not `copies` lists it.
    #[serde(skip)]
    pub ignored_refs: u64,
}

/// Runtime state of a backend that persists across restarts.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendRecord {
    /// The time since which the backend has been unreachable.
    pub away_since: Option<Timestamp>,
    /// The backend has been unreachable for longer than the grace period, so its replicas do not
    /// count.
    pub given_up: bool,
    /// Verifications before this time are invalid, because the backend was offline for too long or
    /// its disk was replaced.
    pub trusted_since: Timestamp,
    /// The backend is being removed. Its replicas do not count and are recreated elsewhere.
    pub draining: bool,
    /// The user has disabled writes to the backend.
    pub read_only: bool,
    /// The user has paused replication to the backend.
    pub paused: bool,
    /// The failure domain that the backend last reported, or empty if unknown.
    pub domain: String,
}

/// The kind of a migration job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveKind {
    /// One backend replaces another, which is then removed.
    Replace = 0,
    /// Replicas move from one backend to another.
    Migrate = 1,
    /// Replicas move from fuller backends to emptier ones.
    Rebalance = 2,
}

/// A migration job. The row is deleted when nothing is left to move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveRecord {
    /// The kind of job.
    pub kind: MoveKind,
    /// Source backend. Unused for `Rebalance`.
    pub from: Option<BackendId>,
    /// Destination backend. Unused for `Rebalance`.
    pub to: Option<BackendId>,
    /// Restricts the job to files at or below this inode.
    pub below: Option<Ino>,
    /// Time at which the job was requested.
    pub since: Timestamp,
    /// Number of pins moved so far.
    pub contents: u64,
    /// Bytes moved so far.
    pub bytes: u64,
}

/// The definition of a policy number used in content records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRecord {
    /// The rules from the root down, in the syntax of `src/docs/reference/formats.md`.
    pub expression: String,
}

/// A pin's entry in the replication queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueRecord {
    /// Time at which the pin was first queued.
    pub since: Timestamp,
    /// Number of attempts that did not reach the target.
    pub attempts: u32,
    /// Earliest time of the next attempt.
    pub not_before: Timestamp,
    /// Human-readable error of the last attempt, or empty if none has failed.
    pub last_error: String,
    /// The user cancelled the work. Nothing triggers an attempt before `not_before`.
    pub cancelled: bool,
    /// Number of distinct verified replicas that counted at the last evaluation, or 255 if not yet
    /// evaluated.
    pub verified: u8,
    /// Backends on which the last attempt failed, at most [`QueueRecord::TRIES`].
    pub tries: Vec<TryRecord>,
}

/// Retry state of one pin on one backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TryRecord {
    /// The backend on which the attempt failed.
    pub backend: BackendId,
    /// Number of consecutive failed attempts.
    pub attempts: u32,
    /// Earliest time of the next attempt on this backend.
    pub not_before: Timestamp,
    /// Human-readable error of the last attempt.
    pub error: String,
}

/// A file whose staged bytes are durable but not sealed (`LOCAL_DURABILITY`). Its bitmaps are
/// separate rows, so that an fsync writes only those that changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedRecord {
    /// File size including the staged bytes.
    pub size: u64,
    /// The sealed content that the staged bytes overlay, if any.
    pub base: Option<Cid>,
    /// Size of the base that is still visible (truncation lowers it).
    pub base_size: u64,
    /// Modification time to restore.
    pub mtime: Timestamp,
    /// Per leaf index: bitmap of valid 4 KiB pages, 32 bytes for a 1 MiB leaf; or a small
    /// file's bytes (`Staging::pages`).
    #[serde(skip)]
    pub pages: Vec<(u64, Vec<u8>)>,
}

impl CopyRecord {
    /// Returns whether the last verification hashed every byte. Only such a replica can justify
    /// releasing another.
    #[must_use]
    pub fn is_fully_verified(&self) -> bool {
        self.state == CopyState::Verified && self.method != VerifyMethod::Audit
    }

    /// Returns whether this is the entry that [`ContentRecord::offload`] has left.
    fn is_offload_mark(&self) -> bool {
        self.state == CopyState::Released && self.backend.is_local() && !self.is_loss_mark()
    }

    /// Returns whether this is the entry by which [`ContentRecord::mark_lost`] remembers a loss.
    fn is_loss_mark(&self) -> bool {
        self.backend.is_local()
            && self.method == VerifyMethod::Audit
            && !matches!(self.state, CopyState::Claimed | CopyState::Verified)
    }
}

impl QueueRecord {
    /// Maximum number of per-backend failures that a row keeps. The latest ones are kept.
    pub const TRIES: usize = 16;
    /// Value of `verified` before the replicas have been counted.
    pub const NOT_COUNTED: u8 = u8::MAX;

    /// Returns a row for a pin that was first queued at `since`.
    #[must_use]
    pub fn new(since: Timestamp) -> Self {
        Self {
            since,
            attempts: 0,
            not_before: Timestamp::default(),
            last_error: String::new(),
            cancelled: false,
            verified: Self::NOT_COUNTED,
            tries: Vec::new(),
        }
    }

    /// Resets the retry state, so that the pin is due immediately.
    pub fn forget_failures(&mut self) {
        self.attempts = 0;
        self.not_before = Timestamp::default();
        self.tries.clear();
    }

    /// Returns the retry state for backend `id`, if an attempt failed there.
    #[must_use]
    pub fn tried(&self, id: &BackendId) -> Option<&TryRecord> {
        self.tries.iter().find(|retry| retry.backend == *id)
    }
}

impl ContentRecord {
    /// Returns whether any replica is claimed but not verified.
    #[must_use]
    pub fn is_unverified(&self) -> bool {
        self.copies.iter().any(|copy| copy.state == CopyState::Claimed)
    }

    /// Returns whether any replica is in `state`.
    #[must_use]
    pub fn has_copy(&self, state: CopyState) -> bool {
        self.copies.iter().any(|copy| copy.state == state)
    }

    /// Returns an upper bound on the bytes that a replica occupies. Holes share one block at every
    /// location.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.tsize.max(self.size).saturating_sub(self.holes)
    }

    /// Returns the replicas that count: those that are claimed or verified.
    pub fn good_copies(&self) -> impl Iterator<Item = &CopyRecord> {
        self.copies
            .iter()
            .filter(|copy| matches!(copy.state, CopyState::Claimed | CopyState::Verified))
    }

    /// Returns whether the replica at `id` was released. Its blocks may still be stored there.
    #[must_use]
    pub fn is_given_up_at(&self, id: &BackendId) -> bool {
        self.copies.iter().any(|copy| copy.backend == *id && copy.state == CopyState::Released)
    }

    /// Returns whether a backend holds a good replica.
    #[must_use]
    pub fn is_elsewhere(&self) -> bool {
        self.good_copies().any(|copy| !copy.backend.is_local())
    }

    /// Returns whether the local store holds a complete replica.
    pub fn is_here(&self) -> bool {
        self.good_copies().any(|copy| copy.backend.is_local())
    }

    /// Returns whether the local store has all blocks: as a replica, or for an ignored file.
    pub fn is_complete_locally(&self) -> bool {
        self.ignored_refs > 0 || self.is_here()
    }

    /// Returns whether the content is *offloaded*: only history refers to it, and the local store
    /// has released its replica to make space.
    pub fn is_offloaded(&self) -> bool {
        self.copies.iter().any(CopyRecord::is_offload_mark)
    }

    /// Releases the local replica, which is then not restored.
    pub fn offload(&mut self, at: Timestamp) {
        debug_assert!(self.is_elsewhere(), "an offloaded content has no replica");
        self.copies.retain(|copy| !copy.backend.is_local());
        let backend = BackendId::local();
        let state = CopyState::Released;
        self.copies.push(CopyRecord { backend, state, at, method: VerifyMethod::None });
    }

    /// Undoes [`Self::offload`] for a content that a file refers to again. Returns whether it was
    /// offloaded, in which case it must be queued.
    pub(crate) fn recall(&mut self) -> bool {
        let was_offloaded = self.is_offloaded();
        if was_offloaded {
            self.copies.retain(|copy| !copy.is_offload_mark());
            self.pin = self.pin.min(PinState::BelowTarget);
        }
        was_offloaded
    }

    /// Returns whether every location has answered that it cannot supply the content.
    pub fn is_lost(&self) -> bool {
        self.copies.iter().any(CopyRecord::is_loss_mark) && self.good_copies().next().is_none()
    }

    /// Returns whether the content is lost, and no present file has it. Snapshots and restore
    /// points keep their references, so that it returns to them if a backend turns up with it.
    pub fn is_written_off(&self) -> bool {
        let is_released =
            |copy: &CopyRecord| copy.is_loss_mark() && copy.state == CopyState::Released;
        self.copies.iter().any(is_released) && self.is_lost()
    }

    /// Returns whether the content is replicated and counted: it is referenced, and not written
    /// off.
    pub fn is_pin(&self) -> bool {
        self.refs > 0 && !self.is_written_off()
    }

    /// Records that no location can supply the content. The mark is the entry of the local store,
    /// so a recovery on another machine drops it, and asks the backends again.
    pub fn mark_lost(&mut self, at: Timestamp) {
        debug_assert!(self.good_copies().next().is_none(), "a lost content has a good replica");
        let is_corrupt =
            |copy: &CopyRecord| copy.backend.is_local() && copy.state == CopyState::Corrupt;
        let state =
            if self.copies.iter().any(is_corrupt) { CopyState::Corrupt } else { CopyState::Lost };

        self.copies.retain(|copy| !copy.backend.is_local());
        let backend = BackendId::local();
        self.copies.push(CopyRecord { backend, state, at, method: VerifyMethod::Audit });
        self.pin = PinState::BelowMin;
    }

    /// Writes off a lost content, or undoes that. Has no effect on other contents.
    pub fn set_written_off(&mut self, is_written_off: bool) {
        for mark in self.copies.iter_mut().filter(|copy| copy.is_loss_mark()) {
            if is_written_off {
                mark.state = CopyState::Released;
            } else if mark.state == CopyState::Released {
                mark.state = CopyState::Lost;
            }
        }
    }

    /// Undoes [`Self::mark_lost`].
    pub fn forget_loss(&mut self) {
        self.copies.retain(|copy| !copy.is_loss_mark());
    }
}

/// A record type with a versioned encoding.
pub(crate) trait Stored: Serialize + DeserializeOwned {
    /// The version that is written. Must be incremented when a field changes.
    const VERSION: u8 = 1;
    /// For each older version, the postcard bytes to append to upgrade a row to the next version.
    const ADDED: &'static [&'static [u8]] = &[];

    /// Returns the fields that only a volume with ignore rules needs.
    fn extension(&self) -> Extension {
        NO_EXTENSION
    }

    fn set_extension(&mut self, _: Extension) {}
}

/// Fields that follow a record only if one is not zero. A volume without ignore rules thus keeps
/// its earlier format.
pub(crate) type Extension = [u64; 2];
const NO_EXTENSION: Extension = [0; 2];
/// The bit of the version byte that announces an [`Extension`].
const EXTENDED: u8 = 0x40;

impl Stored for InodeRecord {
    const VERSION: u8 = 3;
    /// Version 2 adds `holes` (0), and version 3 adds `former` (`None`).
    const ADDED: &'static [&'static [u8]] = &[&[0], &[0]];

    fn extension(&self) -> Extension {
        [self.is_ignored.into(), 0]
    }

    fn set_extension(&mut self, [is_ignored, _]: Extension) {
        self.is_ignored = is_ignored != 0;
    }
}

impl Stored for ContentRecord {
    const VERSION: u8 = 3;
    /// Version 2 adds `holes` (0). Version 3 adds `policies` (the volume's default), `created_s`
    /// and `accessed_s` (unknown).
    const ADDED: &'static [&'static [u8]] = &[&[0], &[0, 0, 0]];

    fn extension(&self) -> Extension {
        [self.ignored_refs, 0]
    }

    fn set_extension(&mut self, [ignored_refs, _]: Extension) {
        self.ignored_refs = ignored_refs;
    }
}

impl Stored for BackendRecord {
    const VERSION: u8 = 3;
    /// Version 2 adds `paused` (false), and version 3 adds `domain` (unknown).
    const ADDED: &'static [&'static [u8]] = &[&[0], &[0]];
}

impl Stored for QueueRecord {
    const VERSION: u8 = 3;
    /// Version 2 adds `cancelled` (false). Version 3 adds `verified` (not counted) and `tries`
    /// (empty).
    const ADDED: &'static [&'static [u8]] = &[&[0], &[Self::NOT_COUNTED, 0]];
}

impl Stored for MoveRecord {}
impl Stored for PolicyRecord {}

impl Stored for DentryRecord {}
impl Stored for OrderRecord {}
impl Stored for StagedRecord {}
impl Stored for u32 {}
impl Stored for u64 {}

/// The initial capacity for an encoded record.
const TYPICAL_RECORD_BYTES: usize = 128;

/// Encodes a record as a version byte followed by postcard.
pub(crate) fn encode<T: Stored>(record: &T) -> Vec<u8> {
    // Postcard fails only on sequences of unknown length and on formatted text, which no record
    // contains. If it did fail, the empty value would be rejected on decode.
    let mut bytes = Vec::with_capacity(TYPICAL_RECORD_BYTES);
    let extension = record.extension();
    if extension == NO_EXTENSION {
        bytes.push(T::VERSION);
        postcard::to_extend(record, bytes).unwrap_or_default()
    } else {
        bytes.push(T::VERSION | EXTENDED);
        postcard::to_extend(&(record, extension), bytes).unwrap_or_default()
    }
}

/// Decodes a value that [`encode`] wrote in this or an earlier version. Trailing bytes count as
/// corruption.
pub(crate) fn decode<T: Stored>(key: &[u8], value: &[u8]) -> Result<T, MetadataError> {
    let Some((&version, payload)) = value.split_first() else {
        return Err(damaged(key, "the value is empty"));
    };
    if version == T::VERSION | EXTENDED {
        let (mut record, extension): (T, Extension) = decode_payload(key, payload)?;
        record.set_extension(extension);
        return Ok(record);
    }
    if version > T::VERSION {
        return Err(MetadataError::TooNew { found: version.into(), supported: T::VERSION.into() });
    }

    let upgraded;
    let payload = if version == T::VERSION {
        payload
    } else {
        upgraded = add_missing_fields::<T>(key, version, payload)?;
        &upgraded
    };
    decode_payload(key, payload)
}

fn decode_payload<T: DeserializeOwned>(key: &[u8], payload: &[u8]) -> Result<T, MetadataError> {
    match postcard::take_from_bytes(payload) {
        Ok((record, [])) => Ok(record),
        Ok((_, trailing)) => Err(damaged(key, format!("{} trailing bytes", trailing.len()))),
        Err(error) => Err(damaged(key, error.to_string())),
    }
}

/// Upgrades the postcard bytes of an older `version` by appending the fields that were added since.
fn add_missing_fields<T: Stored>(
    key: &[u8],
    version: u8,
    bytes: &[u8],
) -> Result<Vec<u8>, MetadataError> {
    // Versions start at 1, so `ADDED[0]` upgrades version 1 to version 2.
    let missing_fields = usize::from(version).checked_sub(1).and_then(|n| T::ADDED.get(n..));
    let Some(missing_fields @ [_, ..]) = missing_fields else {
        return Err(damaged(key, format!("unknown record version {version}")));
    };
    Ok([bytes, &missing_fields.concat()].concat())
}

/// Returns the error for a corrupt row at `key`.
pub(crate) fn damaged(key: &[u8], reason: impl Into<String>) -> MetadataError {
    MetadataError::Damaged { key: key.escape_ascii().to_string(), reason: reason.into() }
}
