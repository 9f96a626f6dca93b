//! The calls that a node forwards to the cluster's leader, and the leader's answers.
//!
//! These types are the wire format: postcard encodes their variants and fields by position. Any
//! change to their encoding needs a new `PROTOCOL_VERSION`. A new variant goes last, which leaves
//! the earlier versions intact.
//!
//! A client numbers its changes, so that a new leader can recognize one that is sent again after a
//! failover. A logged change is answered before it is durable, and the client keeps it for a
//! replay. For any other change, the leader stores the result as a receipt. The `resume` module has
//! the whole protocol.

use bytes::Bytes;
use cairnfs_base::runtime::buffers::Buffer;
use cairnfs_base::types::{Cid, Ino, Name, Timestamp};
use cairnfs_metadata::{ClientId, InodeFlags, NewNode, RenameMode};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::lock_table::Lock;
use crate::caller::Caller;
use crate::error::VfsError;
use crate::handle::{HandleId, OpenOptions};
use crate::interface::{Entry, Position, WriteMode};
use crate::ops::attr::{SetAttr, StatFs};
use crate::ops::dir::DirEntry;

/// The largest read or write, as negotiated with the kernel.
pub(super) const MAX_DATA_BYTES: usize = 1 << 20;
/// The limit on the total weight of a node's calls in flight. A call's [`Call::weight`] estimates
/// the memory that it needs.
pub(super) const MAX_WEIGHT: usize = 4096;
/// The bytes of memory that one unit of [`Call::weight`] stands for.
const BYTES_PER_WEIGHT: usize = 16 << 10;
/// The size that is assumed for a directory listing or for extended attributes.
const MAX_LIST_BYTES: usize = 64 << 10;

/// File data in a call or an answer. It is encoded as nothing, and travels as the frame's payload.
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "()", into = "()")]
pub(super) struct Data(pub Bytes);

impl From<()> for Data {
    fn from((): ()) -> Self {
        Self(Bytes::new())
    }
}

impl From<Data> for () {
    fn from(_: Data) {}
}

impl Data {
    pub fn copy_of(bytes: &[u8]) -> Self {
        let mut buffer = Buffer::with_capacity(bytes.len());
        buffer.extend_from_slice(bytes);
        Self(buffer.freeze())
    }

    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    pub fn bytes_mut(&mut self) -> &mut Bytes {
        &mut self.0
    }

    pub fn into_bytes(self) -> Bytes {
        self.0
    }
}

/// The file that a [`Call::Open`] opens or creates.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum OpenTarget {
    Existing(Ino),
    /// A file to create in `parent`. Without a name, it is an `O_TMPFILE`.
    New {
        parent: Ino,
        name: Option<Name>,
        node: NewNode,
        is_exclusive: bool,
    },
}

/// A call that changes nothing, and may therefore be repeated.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Query {
    Lookup {
        parent: Ino,
        name: Vec<u8>,
    },
    Attributes(Ino),
    Flags(Ino),
    ReadLink(Ino),
    /// Lists some entries of a directory, after the position `cookie`.
    List {
        ino: Ino,
        cookie: u64,
    },
    StatFs(Ino),
    GetXattr {
        ino: Ino,
        name: Vec<u8>,
        caller: Caller,
    },
    ListXattrs(Ino),
    /// Reads file data. With `accepts_cid`, the leader may send [`Reply::Sealed`] instead.
    Read {
        at: Position,
        len: usize,
        accepts_cid: bool,
    },
    /// Finds the next hole, or else the next data, as `SEEK_HOLE` and `SEEK_DATA` do.
    Seek {
        from: Position,
        to_hole: bool,
    },
    TestLock(Lock),
}

/// A change to the attributes of an inode, or to the entries of a directory. The inode is named by
/// the enclosing [`Call::Edit`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Edit {
    SetAttributes(SetAttr),
    SetFlags {
        flags: InodeFlags,
        caller: Caller,
    },
    SetXattr {
        name: Vec<u8>,
        value: Vec<u8>,
        flags: i32,
        caller: Caller,
    },
    RemoveXattr(Vec<u8>),
    /// Creates an inode of any kind without opening it.
    Make {
        name: Name,
        node: NewNode,
    },
    Link {
        source: Ino,
        name: Name,
    },
    Unlink(Name),
    RemoveDirectory(Name),
    Rename {
        old_parent: Ino,
        old_name: Name,
        name: Name,
        mode: RenameMode,
    },
}

impl Edit {
    /// Returns the name of the directory entry that the edit creates or removes.
    pub fn name(&self) -> Option<&Name> {
        match self {
            Self::Make { name, .. }
            | Self::Link { name, .. }
            | Self::Unlink(name)
            | Self::RemoveDirectory(name)
            | Self::Rename { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Returns whether the edit gives the same result when it is applied twice in a row.
    pub fn can_be_replayed(&self) -> bool {
        matches!(
            self,
            Self::SetAttributes(_) | Self::SetXattr { flags: 0, .. } | Self::RemoveXattr(_)
        )
    }
}

/// Identifies a change among those of its client, so that a leader recognises a repetition.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct CallNumber {
    /// The slot in which the leader keeps the change's receipt. A logged change has no receipt, and
    /// sends 0.
    pub slot: u16,
    /// Rises with each change that the client makes.
    pub serial: u64,
    pub attempt: Attempt,
}

impl CallNumber {
    /// Returns the number of a logged change, which needs no slot.
    pub fn logged(serial: u64, attempt: Attempt) -> Self {
        Self { slot: 0, serial, attempt }
    }
}

/// Says whether a numbered change has been sent before, and what became of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Attempt {
    /// No leader has run the change.
    First,
    /// The change was sent in an earlier session and not answered, so it may have been applied.
    Repeat,
    /// An earlier leader has applied the change, to a file of at least `min_size` bytes.
    Replay { min_size: u64 },
}

/// The creation of a file, which the client keeps for a replay until the file is durable.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Creation {
    pub serial: u64,
    pub parent: Ino,
    pub name: Option<Name>,
    /// The new file's attributes. Their time is the file's time of birth.
    pub node: NewNode,
}

/// The steps with which a client restores its state in a new session, in the order in which they
/// are sent. The client replays its logged changes before `Locks`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Reclaim {
    /// Introduces the client, with the ID that an earlier session gave it, if any.
    Begin(Option<ClientId>),
    /// Reopens a file under the handle `id`. With a `creation`, a missing file is created again.
    File { id: HandleId, ino: Ino, options: OpenOptions, creation: Option<Box<Creation>> },
    /// Replaces all locks of the client.
    Locks(Vec<Lock>),
    /// Says that the client has nothing more to reclaim.
    End,
}

/// A leader's knowledge of the earlier session of a client that reconnects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Continuity {
    /// The leader does not know the client, so others may have taken its locks and changed its
    /// files.
    Lost,
    /// The client first connected, or has finished a reclaim, in this leader's term (its time as
    /// the leader). So the leader has all of its changes.
    SameTerm,
    /// The leader has the client's durable changes, and waits for it to replay the others.
    NewTerm,
}

/// An operation that a node's mount sends to the leader.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Call {
    Query(Query),
    /// Changes the file or directory `ino`. The change is as durable as a closed file by the time
    /// of the answer. If `writer` names a handle, it becomes durable when that handle is closed.
    Edit {
        ino: Ino,
        edit: Edit,
        writer: Option<HandleId>,
    },
    /// Opens or creates a file. The caller chooses the handle's `id`, so that it can release the
    /// handle without having seen the answer.
    Open {
        id: HandleId,
        target: OpenTarget,
        options: OpenOptions,
    },
    /// Closes a handle.
    Release(HandleId),
    Write {
        at: Position,
        data: Data,
        mode: WriteMode,
    },
    Allocate {
        at: Position,
        len: u64,
        mode: i32,
        caller: Caller,
    },
    Copy {
        from: Position,
        to: Position,
        len: u64,
        caller: Caller,
    },
    Flush(HandleId),
    Fsync(HandleId),
    SyncDirectory(Ino),
    /// Takes or releases a lock. With a `ticket`, the call waits while the lock is blocked. The
    /// ticket is the number by which `CancelLock` names that wait.
    SetLock {
        lock: Lock,
        ticket: Option<u64>,
    },
    /// Ends the wait of the `SetLock` that has this ticket.
    CancelLock(u64),
    /// Announces that a descriptor with this `flock` is being closed. If that descriptor is the
    /// last one, the kernel reports the release only after `close` has returned.
    MayUnlock(Lock),
    Reclaim(Reclaim),
}

/// A call, with its number if it is a change and the link can be resumed.
pub(super) struct Request {
    pub call: Call,
    pub number: Option<CallNumber>,
}

impl From<Call> for Request {
    fn from(call: Call) -> Self {
        Self { call, number: None }
    }
}

impl Request {
    /// Returns whether the request restores a client's state. Only such requests run during the
    /// grace period with which a new leader begins.
    pub fn is_reclaim(&self) -> bool {
        let is_resent = self.number.is_some_and(|number| number.attempt != Attempt::First);
        matches!(self.call, Call::Reclaim(_) | Call::Release(_))
            || (is_resent && self.call.is_logged())
    }
}

impl Call {
    /// Returns the handles that the call uses, so that the caller can translate them. The handle
    /// that it writes to is last.
    pub fn handles(&mut self) -> Vec<&mut HandleId> {
        match self {
            Self::Query(Query::Read { at, .. } | Query::Seek { from: at, .. })
            | Self::Write { at, .. }
            | Self::Allocate { at, .. } => vec![&mut at.handle],
            Self::Copy { from, to, .. } => vec![&mut from.handle, &mut to.handle],
            Self::Edit { writer: Some(id), .. } | Self::Flush(id) | Self::Fsync(id) => vec![id],
            _ => Vec::new(),
        }
    }

    /// Returns the file or directory that the call changes, if any.
    pub fn changed(&self) -> Option<Ino> {
        match self {
            Self::Edit { ino, .. }
            | Self::Open { target: OpenTarget::New { parent: ino, .. }, .. } => Some(*ino),
            Self::Write { at, .. } | Self::Allocate { at, .. } | Self::Copy { to: at, .. } => {
                Some(at.ino)
            }
            _ => None,
        }
    }

    /// Returns whether the call is a change that the leader answers before it is durable. The
    /// client keeps such a change in its write log for a replay.
    pub fn is_logged(&self) -> bool {
        match self {
            Self::Write { .. } | Self::Allocate { .. } => true,
            Self::Edit { edit, writer, .. } => writer.is_some() && edit.can_be_replayed(),
            _ => false,
        }
    }

    /// Returns whether the call has no effect that outlasts its session, so that it can be sent
    /// again when its outcome is unknown.
    pub fn is_repeatable(&self) -> bool {
        self.changed().is_none()
            && !matches!(
                self,
                Self::Flush(_) | Self::Fsync(_) | Self::SyncDirectory(_) | Self::Reclaim(_)
            )
    }

    /// Returns the bytes that the call is charged in a write log. Even a tiny change is charged one
    /// unit of weight, which bounds the number of changes.
    pub fn log_bytes(&self) -> u64 {
        u64::from(self.weight()) * BYTES_PER_WEIGHT as u64
    }

    /// Estimates the memory of the call and its answer, in units of `BYTES_PER_WEIGHT`.
    pub fn weight(&self) -> u32 {
        let bytes = match self {
            Self::Write { data, .. } => data.bytes().len(),
            Self::Query(Query::Read { len, .. }) => *len,
            Self::Query(Query::List { .. } | Query::GetXattr { .. } | Query::ListXattrs(_))
            | Self::Edit { edit: Edit::SetXattr { .. }, .. } => MAX_LIST_BYTES,
            _ => 0,
        };
        (1 + bytes.min(MAX_DATA_BYTES) / BYTES_PER_WEIGHT) as u32
    }
}

/// The leader's response to a call that has succeeded.
#[derive(Serialize, Deserialize)]
pub(super) enum Reply {
    Done,
    Entry(Box<Entry>),
    Opened {
        entry: Box<Entry>,
        is_append_only: bool,
    },
    Flags(InodeFlags),
    Data(Data),
    /// Answers a read with the CID of the file's committed content, which the caller can then read
    /// from the stores.
    Sealed {
        cid: Cid,
        size: u64,
    },
    /// The bytes that a copy has transferred, or the offset that a seek has found.
    Number(u64),
    Listing(Vec<DirEntry>),
    Names(Vec<Vec<u8>>),
    StatFs(StatFs),
    /// Answers a flush or an `fsync`. True means that the handle's changes now outlast a failover.
    Synced(bool),
    /// Answers `SetLock`. `holds` says whether the owner now has any lock on the file. Of two
    /// answers, the one with the higher `order` is the later.
    Locked {
        holds: bool,
        order: u64,
    },
    /// Answers `TestLock` with a lock that blocks the tested one, if any.
    Conflict(Option<Lock>),
    /// Answers [`Reclaim::Begin`] with the ID that the client has from now on.
    Resumed {
        client: ClientId,
        continuity: Continuity,
    },
    /// Answers [`Reclaim::Locks`] with the locks that could not be reclaimed.
    Refused(Vec<Lock>),
    /// An `Open` has created this file, which is not durable yet.
    Created(Box<Entry>),
    /// Answers a logged write or allocation. If `appends` is set, the data was written at the
    /// offset `size_before`.
    Written {
        size_before: u64,
        appends: bool,
        mtime: Timestamp,
    },
    /// The repeated change has had no effect, and must be sent as a new one.
    NotApplied,
}

/// The reason why a call has no [`Reply`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Fault {
    /// The call has failed with this errno.
    Failed(i32),
    /// Nothing was done, so the call may go to the next leader.
    NotRun,
    /// The session ended during the call, which may or may not have taken effect.
    Unknown,
}

impl From<Errno> for Fault {
    fn from(errno: Errno) -> Self {
        Self::Failed(errno.raw_os_error())
    }
}

impl From<VfsError> for Fault {
    fn from(error: VfsError) -> Self {
        Self::Failed(error.raw_errno())
    }
}

/// The result of sending a call once.
pub(super) type Outcome<T = Reply> = Result<T, Fault>;

/// Returns EIO with a cause for the log.
pub(super) fn io_error(cause: &str) -> VfsError {
    VfsError::Replication(std::io::Error::other(cause).into())
}

/// Returns the error for a [`Reply`] whose variant does not fit the call.
pub(super) fn unexpected_reply() -> VfsError {
    io_error("the leader sent the wrong kind of answer")
}

/// Returns a closure that takes the value out of the expected kind of [`Reply`], and fails for any
/// other kind. For example, `extract!(Reply::Number(offset) => offset)`.
macro_rules! extract {
    ($pattern:pat => $value:expr) => {
        |answer| match answer {
            $pattern => Ok($value),
            _ => Err($crate::forward::call::unexpected_reply()),
        }
    };
}
pub(super) use extract;
