//! The calls that a node forwards, and the leader's responses. Any change to their encoding needs a
//! new `PROTOCOL_VERSION`. A new variant goes last, which leaves the earlier versions intact.

use bytes::Bytes;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::lock_table::Lock;
use crate::metadata::{ClientId, InodeFlags, NewNode, RenameMode};
use crate::runtime::buffers::Buffer;
use crate::types::{Cid, Ino, Name, Timestamp};
use crate::vfs::caller::Caller;
use crate::vfs::error::VfsError;
use crate::vfs::handle::{HandleId, OpenOptions};
use crate::vfs::interface::{Entry, Position, WriteMode};
use crate::vfs::ops::attr::{SetAttr, StatFs};
use crate::vfs::ops::dir::DirEntry;

/// The largest read or write, as negotiated with the kernel.
pub(super) const MAX_DATA_BYTES: usize = 1 << 20;
/// The total [`Call::weight`] that a node may have in flight.
pub(super) const MAX_WEIGHT: usize = 4096;
const BYTES_PER_WEIGHT: usize = 16 << 10;
const MAX_LIST_BYTES: usize = 64 << 10;

/// The payload of a frame, which is not encoded with its message.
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
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum OpenTarget {
    Existing(Ino),
    /// Without a name, it is an `O_TMPFILE`.
    New {
        parent: Ino,
        name: Option<Name>,
        node: NewNode,
        is_exclusive: bool,
    },
}

/// A call without effect, which may be repeated.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Query {
    Lookup { parent: Ino, name: Vec<u8> },
    Attributes(Ino),
    Flags(Ino),
    ReadLink(Ino),
    List { ino: Ino, cookie: u64 },
    StatFs(Ino),
    GetXattr { ino: Ino, name: Vec<u8>, caller: Caller },
    ListXattrs(Ino),
    Read { at: Position, len: usize, accepts_cid: bool },
    Seek { from: Position, to_hole: bool },
    TestLock(Lock),
}

/// A change that no `close` follows.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Edit {
    SetAttributes(SetAttr),
    SetFlags { flags: InodeFlags, caller: Caller },
    SetXattr { name: Vec<u8>, value: Vec<u8>, flags: i32, caller: Caller },
    RemoveXattr(Vec<u8>),
    Make { name: Name, node: NewNode },
    Link { source: Ino, name: Name },
    Unlink(Name),
    RemoveDirectory(Name),
    Rename { old_parent: Ino, old_name: Name, name: Name, mode: RenameMode },
}

impl Edit {
    /// Returns the entry that it creates or removes in its directory.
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

    /// Returns whether it gives the same result when it is applied twice in a row.
    pub fn can_be_replayed(&self) -> bool {
        matches!(
            self,
            Self::SetAttributes(_) | Self::SetXattr { flags: 0, .. } | Self::RemoveXattr(_)
        )
    }
}

/// Identifies a change among those of its client.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct CallNumber {
    /// Where its receipt is kept. A logged change has none.
    pub slot: u16,
    pub serial: u64,
    pub attempt: Attempt,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Attempt {
    /// No leader has run it.
    First,
    /// It was sent in an earlier session, and not answered.
    Repeat,
    /// An earlier leader has applied it, to a file of at least this size.
    Replay { min_size: u64 },
}

/// The creation of a file that is not durable yet.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Creation {
    pub serial: u64,
    pub parent: Ino,
    pub name: Option<Name>,
    /// Its time is the file's time of birth.
    pub node: NewNode,
}

/// The steps with which a session takes over from the last one. Its client replays its changes
/// before `Locks`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Reclaim {
    Begin(Option<ClientId>),
    File {
        id: HandleId,
        ino: Ino,
        options: OpenOptions,
        creation: Option<Box<Creation>>,
    },
    /// Replaces all locks of the client.
    Locks(Vec<Lock>),
    End,
}

/// A leader's knowledge of a client's earlier session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Continuity {
    /// Nothing, so others may have taken its locks and changed its files.
    Lost,
    /// It has all of the client's changes.
    SameTerm,
    /// It has the durable ones, and waits for the client to replay the others.
    NewTerm,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) enum Call {
    Query(Query),
    /// Changes the file or directory `ino`. It is as durable as a closed file when it is answered,
    /// or with a `writer`, when that handle is closed.
    Edit {
        ino: Ino,
        edit: Edit,
        writer: Option<HandleId>,
    },
    /// The caller chooses the `id`, so that it can release the handle without having seen the
    /// answer.
    Open {
        id: HandleId,
        target: OpenTarget,
        options: OpenOptions,
    },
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
    /// With a `ticket`, it waits for the lock.
    SetLock {
        lock: Lock,
        ticket: Option<u64>,
    },
    CancelLock(u64),
    /// A descriptor with this `flock` is being closed. If it is the last, the kernel reports that
    /// only after `close` has returned.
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
    /// Returns whether it may run during a grace period.
    pub fn is_reclaim(&self) -> bool {
        let is_resent = self.number.is_some_and(|number| number.attempt != Attempt::First);
        matches!(self.call, Call::Reclaim(_) | Call::Release(_))
            || (is_resent && self.call.is_logged())
    }
}

impl Call {
    /// Returns the handles that it uses. The one that it writes to is last.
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

    /// Returns the file or directory that it changes.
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

    /// Returns whether it is a change that is answered before it is durable, and can be replayed.
    pub fn is_logged(&self) -> bool {
        match self {
            Self::Write { .. } | Self::Allocate { .. } => true,
            Self::Edit { edit, writer, .. } => writer.is_some() && edit.can_be_replayed(),
            _ => false,
        }
    }

    /// Returns whether it has no effect that outlasts its session.
    pub fn is_repeatable(&self) -> bool {
        self.changed().is_none()
            && !matches!(
                self,
                Self::Flush(_) | Self::Fsync(_) | Self::SyncDirectory(_) | Self::Reclaim(_)
            )
    }

    /// Returns the bytes that it is charged in a log. Even a tiny change is charged one unit of
    /// weight, which bounds the number of changes.
    pub fn memory(&self) -> u64 {
        u64::from(self.weight()) * BYTES_PER_WEIGHT as u64
    }

    /// Estimates the memory of the call and its answer.
    pub fn weight(&self) -> u32 {
        let bytes = match self {
            Self::Write { data, .. } => data.0.len(),
            Self::Query(Query::Read { len, .. }) => *len,
            Self::Query(Query::List { .. } | Query::GetXattr { .. } | Query::ListXattrs(_))
            | Self::Edit { edit: Edit::SetXattr { .. }, .. } => MAX_LIST_BYTES,
            _ => 0,
        };
        (1 + bytes.min(MAX_DATA_BYTES) / BYTES_PER_WEIGHT) as u32
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum Answer {
    Done,
    Entry(Box<Entry>),
    Opened {
        entry: Box<Entry>,
        is_append_only: bool,
    },
    Flags(InodeFlags),
    Data(Data),
    /// The file has this content, which the caller can read from the stores.
    Sealed {
        cid: Cid,
        size: u64,
    },
    Number(u64),
    Listing(Vec<DirEntry>),
    Names(Vec<Vec<u8>>),
    StatFs(StatFs),
    /// Whether the handle's changes now outlast a failover.
    Synced(bool),
    /// Whether the owner now has any lock on the file. Of two answers, the higher `order` is the
    /// later.
    Locked {
        holds: bool,
        order: u64,
    },
    Conflict(Option<Lock>),
    Resumed {
        client: ClientId,
        continuity: Continuity,
    },
    /// The locks that another client has reclaimed first.
    Refused(Vec<Lock>),
    /// An `Open` has created this file, which is not durable yet.
    Created(Box<Entry>),
    /// Answers a logged write or allocation. If it `appends`, it was written at `size_before`.
    Written {
        size_before: u64,
        appends: bool,
        mtime: Timestamp,
    },
    /// The repeated change has had no effect, and must be sent as a new one.
    NotApplied,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Fault {
    /// With this errno.
    Failed(i32),
    /// Nothing was done, so the call may go to the next leader.
    NotRun,
    /// The session ended during the call.
    Unknown,
}

impl From<Errno> for Fault {
    fn from(errno: Errno) -> Self {
        Self::Failed(errno.raw_os_error())
    }
}

impl From<VfsError> for Fault {
    fn from(error: VfsError) -> Self {
        Self::Failed(error.errno().0)
    }
}

pub(super) type Outcome<T = Answer> = Result<T, Fault>;

/// Returns EIO with a cause for the log.
pub(super) fn io_error(cause: &str) -> VfsError {
    VfsError::Replication(std::io::Error::other(cause).into())
}

/// Returns a closure that takes the value out of the expected kind of [`Answer`].
macro_rules! extract {
    ($pattern:pat => $value:expr) => {
        |answer| match answer {
            $pattern => Ok($value),
            _ => Err($crate::vfs::forward::call::io_error(
                "the leader sent the wrong kind of answer",
            )),
        }
    };
}
pub(super) use extract;
