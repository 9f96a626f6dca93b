//! Inode numbers, file kinds and timestamps.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Bits of a number that the living tree uses. Each recovery passes 2^32 numbers over:
/// enough for 4,096 of them, one after another, and for 500,000 snapshots.
const SNAPSHOT_BITS: u32 = 44;

/// An inode number. Persistent, and never reused within a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ino(pub u64);

impl Ino {
    /// The root directory, as FUSE numbers it.
    pub const ROOT: Self = Self(1);
    /// The directory that has the snapshots.
    pub const SNAPSHOTS: Self = Self(1 << SNAPSHOT_BITS);

    /// What a snapshot has of an inode of the living tree. `metadata::namespace`
    /// has the numbers of snapshots.
    #[must_use]
    pub const fn in_snapshot(self, snapshot: u64) -> Self {
        Self((snapshot << SNAPSHOT_BITS) | (self.0 & (Self::SNAPSHOTS.0 - 1)))
    }

    /// Whether it is a snapshot's, or the directory of them: nothing changes it.
    #[must_use]
    pub const fn is_frozen(self) -> bool {
        self.0 >= Self::SNAPSHOTS.0
    }

    /// Whether one snapshot has both (or the living tree).
    #[must_use]
    pub const fn is_same_snapshot(self, other: Self) -> bool {
        self.0 >> SNAPSHOT_BITS == other.0 >> SNAPSHOT_BITS
    }
}

impl fmt::Display for Ino {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Of what a read moves the time of access.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessTimes {
    /// Of everything.
    #[default]
    All,
    /// Not of directories (`nodiratime`).
    NotDirectories,
    /// Of nothing (`noatime`, `ro`).
    None,
}

/// What an inode is. The discriminants are on disk: never renumber.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileKind {
    /// A regular file.
    File = 0,
    /// A directory.
    Directory = 1,
    /// A symbolic link.
    Symlink = 2,
    /// A named pipe.
    Fifo = 3,
    /// A Unix socket.
    Socket = 4,
    /// A character device.
    CharDevice = 5,
    /// A block device.
    BlockDevice = 6,
}

impl FileKind {
    /// The name used in Parquet and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Directory => "directory",
            Self::Symlink => "symlink",
            Self::Fifo => "fifo",
            Self::Socket => "socket",
            Self::CharDevice => "char_device",
            Self::BlockDevice => "block_device",
        }
    }

    /// The reverse of [`FileKind::as_str`].
    #[must_use]
    pub fn from_name(text: &str) -> Option<Self> {
        [
            Self::File,
            Self::Directory,
            Self::Symlink,
            Self::Fifo,
            Self::Socket,
            Self::CharDevice,
            Self::BlockDevice,
        ]
        .into_iter()
        .find(|kind| kind.as_str() == text)
    }
}
