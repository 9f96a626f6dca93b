//! The calls that a node forwards, and their answers. Any change to their encoding needs a new
//! `PROTOCOL_VERSION`.

use bytes::Bytes;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::lock_table::Lock;
use crate::metadata::{InodeFlags, NewNode, RenameMode};
use crate::runtime::buffers::Buffer;
use crate::types::{Cid, Ino, Name};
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
    /// The caller chooses the `id`, so that it can release the handle without having seen the answer.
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
    /// A descriptor with this `flock` is being closed. If it is the last, the kernel reports that only
    /// after `close` has returned.
    MayUnlock(Lock),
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

    /// Returns whether it has no effect that outlasts its session.
    pub fn is_repeatable(&self) -> bool {
        self.changed().is_none()
            && !matches!(self, Self::Flush(_) | Self::Fsync(_) | Self::SyncDirectory(_))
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
    /// Whether the owner now has any lock on the file. Of two answers, the higher `order` is the later.
    Locked {
        holds: bool,
        order: u64,
    },
    Conflict(Option<Lock>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Fault {
    /// With this errno.
    Failed(i32),
    /// Nothing was done, so the next leader may be asked.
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
