//! Inode numbers, file kinds and the access time setting.
//!
//! An inode number has two parts. The low 44 bits identify an inode within a tree. The high bits
//! identify the tree: zero for the live tree, or else a snapshot or a restore point (an automatic,
//! expiring snapshot). Restore points have the top bit set. Their inodes are not stored: while a
//! restore point is shown, it is assigned a range of inode numbers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The number of low bits that identify an inode within its tree. Each recovery skips 2^32 numbers,
/// so this allows 4,096 successive recoveries, and leaves high bits for 500,000 snapshots.
const TREE_SHIFT: u32 = 44;

/// An inode number. Persistent, and never reused within a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ino(pub u64);

impl Ino {
    /// The root directory, as FUSE numbers it.
    pub const ROOT: Self = Self(1);
    /// The directory that contains the snapshots.
    pub const SNAPSHOTS: Self = Self(1 << TREE_SHIFT);
    /// The directory that shows the restore points. No inode with this or a higher number is
    /// stored.
    #[doc(hidden)]
    pub const RESTORE_POINTS: Self = Self(1 << 63);
    /// The directory that shows the restore points again, named by their times, for Samba.
    #[doc(hidden)]
    pub const POINTS_BY_TIME: Self = Self(Self::RESTORE_POINTS.0 + 1);
    /// The number of slots, and so of restore points that can be shown at once.
    #[doc(hidden)]
    pub const POINT_SLOTS: u64 = (Self::RESTORE_POINTS.0 >> TREE_SHIFT) - 2;

    /// Returns the number of this inode in the restore point that is shown in `slot`.
    #[doc(hidden)]
    #[must_use]
    pub const fn in_point(self, slot: u64) -> Self {
        // The first range holds the two directories above, so the slots start at the second.
        Self(Self::RESTORE_POINTS.0 | self.in_snapshot(slot + 1).0)
    }

    /// Returns whether the inode belongs to a restore point, or is a directory that lists them.
    #[doc(hidden)]
    pub const fn is_in_restore_points(self) -> bool {
        self.0 >= Self::RESTORE_POINTS.0
    }

    /// Returns whether the entries of this directory are restore points.
    #[doc(hidden)]
    pub const fn lists_points(self) -> bool {
        matches!(self, Self::RESTORE_POINTS | Self::POINTS_BY_TIME)
    }

    /// Returns the slot of the restore point that this inode belongs to, if any.
    #[doc(hidden)]
    pub fn point_slot(self) -> Option<u64> {
        (self.0.checked_sub(Self::RESTORE_POINTS.0)? >> TREE_SHIFT).checked_sub(1)
    }

    /// Returns the number of this inode within `snapshot`. Snapshot numbers are defined in
    /// `metadata::namespace`.
    #[must_use]
    pub const fn in_snapshot(self, snapshot: u64) -> Self {
        Self((snapshot << TREE_SHIFT) | (self.0 & (Self::SNAPSHOTS.0 - 1)))
    }

    /// Returns the number that this inode has in the tree of `other`, which is the live tree or a
    /// snapshot.
    #[must_use]
    pub const fn in_tree_of(self, other: Self) -> Self {
        self.in_snapshot(other.0 >> TREE_SHIFT)
    }

    /// Returns whether the inode is immutable: it belongs to a snapshot or a restore point, or is a
    /// directory that lists them.
    #[must_use]
    pub const fn is_frozen(self) -> bool {
        self.0 >= Self::SNAPSHOTS.0
    }

    /// Returns whether both inodes belong to the same snapshot, or both to the live tree.
    #[must_use]
    pub const fn is_same_snapshot(self, other: Self) -> bool {
        self.0 >> TREE_SHIFT == other.0 >> TREE_SHIFT
    }
}

impl fmt::Display for Ino {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Selects the inodes whose access time is updated by reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessTimes {
    /// All inodes.
    #[default]
    All,
    /// All except directories (`nodiratime`).
    NotDirectories,
    /// No inodes (`noatime`, `ro`).
    None,
}

/// The type of an inode. The discriminants are stored on disk and must never change.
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
    /// Returns the name used in Parquet and JSON.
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

    /// The inverse of [`FileKind::as_str`].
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
