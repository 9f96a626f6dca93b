//! Shows the files of a former account as those of the user who mounts the volume.
//!
//! After a recovery on another machine, the same person may have other numeric ids. The mount then
//! translates between the *stored* ids and the *shown* ones. Nothing stored is rewritten, and new
//! files are stored with the former ids too, so snapshots, restore points and the next recovery all
//! agree about the owner.

use std::fmt;

use rustix::process::{getegid, geteuid};

/// The user and the group of a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileOwner {
    pub uid: u32,
    pub gid: u32,
}

impl FileOwner {
    /// Parses `UID:GID`.
    pub fn parse(text: &str) -> Option<Self> {
        let (uid, gid) = text.split_once(':')?;
        Some(Self { uid: uid.trim().parse().ok()?, gid: gid.trim().parse().ok()? })
    }

    /// Returns whether this process runs neither as this owner's user nor as root.
    pub fn is_foreign(self) -> bool {
        !geteuid().is_root() && geteuid().as_raw() != self.uid
    }
}

impl fmt::Display for FileOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.uid, self.gid)
    }
}

/// Translates between the `former` ids, which are stored, and the `present` ids, which the mount
/// shows. All other ids are unchanged. The default map changes no id.
#[derive(Debug, Clone, Copy, Default)]
pub struct OwnerMap {
    former: FileOwner,
    present: FileOwner,
}

fn replace(id: u32, from: u32, to: u32) -> u32 {
    if id == from { to } else { id }
}

impl OwnerMap {
    /// Maps `former` to this process's user. For root, returns the default map, because a user's
    /// setuid program would otherwise become setuid root.
    pub fn to_this_user(former: FileOwner) -> Self {
        if geteuid().is_root() {
            return Self::default();
        }
        Self { former, present: FileOwner { uid: geteuid().as_raw(), gid: getegid().as_raw() } }
    }

    pub fn shown_uid(self, stored: u32) -> u32 {
        replace(stored, self.former.uid, self.present.uid)
    }

    pub fn shown_gid(self, stored: u32) -> u32 {
        replace(stored, self.former.gid, self.present.gid)
    }

    pub fn stored_uid(self, shown: u32) -> u32 {
        replace(shown, self.present.uid, self.former.uid)
    }

    pub fn stored_gid(self, shown: u32) -> u32 {
        replace(shown, self.present.gid, self.former.gid)
    }
}
