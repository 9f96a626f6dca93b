//! The immutable and append-only flags of chattr(1), and the rules for names that follow from them.
//!
//! The flags are an extended attribute, so checkpoints, the journal, snapshots and backups carry
//! them, and an inode without attributes needs no lookup. The kernel does not enforce them for
//! FUSE, so Cairn checks them itself.

use std::fs::File;

use cairnfs_base::types::Ino;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use serde::{Deserialize, Serialize};

use super::checks::Checks;
use crate::database::Tx;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::InodeRecord;

/// The flags of a file or directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeFlags {
    pub immutable: bool,
    pub append_only: bool,
}

impl InodeFlags {
    /// The extended attribute that stores the flags, as chattr's letters. No version of Cairn lets
    /// a program or an imported archive set an attribute whose name has this prefix.
    pub const ATTRIBUTE: &str = "user.cairn.flags";
    /// The message of the error with which the flags refuse a change.
    pub const REASON: &str = "it or its directory is immutable or append-only (see `lsattr`)";

    pub fn is_attribute(name: &[u8]) -> bool {
        name == Self::ATTRIBUTE.as_bytes()
    }

    /// Parses the value of [`Self::ATTRIBUTE`]. Unknown letters are ignored.
    pub fn from_letters(letters: &[u8]) -> Self {
        Self { immutable: letters.contains(&b'i'), append_only: letters.contains(&b'a') }
    }

    pub fn letters(self) -> Vec<u8> {
        let mut letters = Vec::new();
        if self.immutable {
            letters.push(b'i');
        }
        if self.append_only {
            letters.push(b'a');
        }
        letters
    }

    /// Reads the bits of `FS_IOC_GETFLAGS`, ignoring those of other flags.
    pub fn from_bits(bits: u32) -> Self {
        let bits = IFlags::from_bits_retain(bits);
        Self {
            immutable: bits.contains(IFlags::IMMUTABLE),
            append_only: bits.contains(IFlags::APPEND),
        }
    }

    pub fn bits(self) -> u32 {
        let mut bits = IFlags::empty();
        bits.set(IFlags::IMMUTABLE, self.immutable);
        bits.set(IFlags::APPEND, self.append_only);
        bits.bits()
    }

    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    /// Adds these flags to a file or directory of any filesystem, which only root may do.
    pub fn add_to(self, file: &File) -> std::io::Result<()> {
        Ok(ioctl_setflags(file, ioctl_getflags(file)? | IFlags::from_bits_retain(self.bits()))?)
    }

    /// Returns the flags that restrict a change with these `checks`: all of them, or none.
    #[must_use]
    pub fn in_force(self, checks: Checks) -> Self {
        if checks.enforces_flags() { self } else { Self::default() }
    }

    /// Fails with `NotPermitted` if the flags forbid a change that only adds: bytes at the end of a
    /// file, or a name in a directory. Only the immutable flag does.
    pub fn permit_addition(self) -> Result<()> {
        Self { append_only: false, ..self }.permit_change()
    }

    /// Fails with `NotPermitted` if the flags forbid a change that is not an addition, which either
    /// flag does.
    pub fn permit_change(self) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        Err(MetadataError::NotPermitted(Self::REASON))
    }
}

pub(super) fn flags_key(ino: Ino) -> Vec<u8> {
    keys::under(keys::XATTR, ino, InodeFlags::ATTRIBUTE.as_bytes())
}

/// Returns the flags of an inode, or no flags if the transaction is exempt from them.
#[inline]
pub(super) fn flags_of(tx: &Tx<'_>, ino: Ino, inode: &InodeRecord) -> Result<InodeFlags> {
    if !inode.has_xattrs || !tx.checks.enforces_flags() {
        return Ok(InodeFlags::default());
    }
    Ok(InodeFlags::from_letters(&tx.inner.get(&flags_key(ino))?.unwrap_or_default()))
}
