//! Gives a file on another filesystem its saved owner, mode, extended attributes and times.
//!
//! The file is named by a descriptor, so that a symbolic link cannot redirect the changes. They are
//! made in an order that never grants access to a user whom both the current and the saved
//! permissions exclude.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use super::directory::descriptor_path;
use crate::types::{Acl, Timestamp, acl, printable_path};

const MAX_ACL_BYTES: usize = 64 << 10;
const GROUP_AND_OTHERS: u32 = 0o077;
/// The bits that let the group and others list or enter a directory.
const LIST_AND_ENTER: u32 = 0o055;

/// An attribute that could not be set.
pub struct Refusal {
    /// Names the attribute in a message, such as "the mode".
    pub attribute: String,
    pub error: io::Error,
}

impl Refusal {
    /// The `attribute` of a refused owner or group.
    pub const OWNER: &str = "the owner";
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "cannot set {}: {}", self.attribute, self.error)
    }
}

/// The attributes that a file had when it was saved.
pub struct SavedAttributes {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    /// Names and values, including those of the ACLs.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The part of a saved directory's attributes that decides who can reach its files.
#[derive(Clone, Copy)]
pub struct SavedAccess<'a> {
    pub mode: u32,
    /// `None` if only the mode was saved.
    pub gid: Option<u32>,
    pub xattrs: &'a [(Vec<u8>, Vec<u8>)],
}

impl SavedAccess<'_> {
    /// Returns the bits of a directory's mode that grant more than the saved directory did.
    pub fn excess(self, directory: impl AsFd) -> io::Result<u32> {
        let path = &descriptor_path(&directory);
        let metadata = fs::metadata(path)?;
        let saved_acl = access_acl(self.xattrs);
        let has_same_users = self.gid.is_none_or(|gid| gid == metadata.gid())
            && read_acl(path, acl::ACCESS)?.as_deref() == saved_acl;

        // With another group or ACL, the bits apply to other users.
        let allowed =
            if has_same_users { self.mode } else { acl::common_mode(self.mode, saved_acl) };
        Ok(metadata.mode() & GROUP_AND_OTHERS & !allowed)
    }

    /// Returns whether a directory shows its files to a user whom the saved one kept out.
    pub fn is_exposed_by(self, directory: impl AsFd) -> io::Result<bool> {
        Ok(self.excess(directory)? & LIST_AND_ENTER != 0)
    }

    /// Removes the [excess](Self::excess) from a directory's mode, and changes nothing else.
    pub fn narrow(self, directory: impl AsFd) -> io::Result<()> {
        let excess = self.excess(&directory)?;
        if excess == 0 {
            return Ok(());
        }

        let path = &descriptor_path(&directory);
        set_mode(path, fs::metadata(path)?.mode() & !excess)
    }
}

fn access_acl(xattrs: &[(Vec<u8>, Vec<u8>)]) -> Option<&[u8]> {
    xattrs.iter().find(|(name, _)| name == acl::ACCESS).map(|(_, value)| &value[..])
}

fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))
}

fn read_acl(path: &Path, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let mut value = Vec::with_capacity(MAX_ACL_BYTES);
    match rustix::fs::getxattr(path, name, rustix::buffer::spare_capacity(&mut value)) {
        Ok(_) => Ok(Some(value)),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn remove_acl(path: &Path, name: &[u8]) -> io::Result<()> {
    // Check first whether there is an ACL. The kernel answers that from its cache, whereas on a
    // FUSE mount each removal is a request to the daemon.
    match rustix::fs::getxattr(path, name, &mut [0_u8; 0]) {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(()),
        _ => Ok(rustix::fs::removexattr(path, name)?),
    }
}

/// Keeps a directory from passing a default ACL on to new entries.
pub fn remove_default_acl(directory: impl AsFd) -> io::Result<()> {
    remove_acl(&descriptor_path(directory), acl::DEFAULT)
}

fn timespec(time: Timestamp) -> Timespec {
    Timespec { tv_sec: time.seconds, tv_nsec: time.nanoseconds.into() }
}

impl SavedAttributes {
    fn access_acl(&self) -> Option<&[u8]> {
        access_acl(&self.xattrs)
    }

    pub fn access(&self) -> SavedAccess<'_> {
        SavedAccess { mode: self.mode, gid: Some(self.gid), xattrs: &self.xattrs }
    }

    /// Removes from an existing file or directory the permissions that the saved attributes do not
    /// grant.
    pub fn restrict(&self, file: impl AsFd) -> io::Result<()> {
        let path = &descriptor_path(&file);
        let metadata = fs::metadata(path)?;
        if metadata.is_symlink() || metadata.mode() & GROUP_AND_OTHERS == 0 {
            return Ok(());
        }

        let has_same_users = metadata.uid() == self.uid
            && metadata.gid() == self.gid
            && read_acl(path, acl::ACCESS)?.as_deref() == self.access_acl();
        // With another owner, group or ACL, the bits apply to other users, so all of them are
        // removed.
        let removed = if has_same_users { GROUP_AND_OTHERS & !self.mode } else { GROUP_AND_OTHERS };
        if metadata.mode() & removed == 0 {
            Ok(())
        } else {
            set_mode(path, metadata.mode() & !removed)
        }
    }

    /// Sets all attributes, removes the ACLs that were not saved, and returns the attributes that
    /// could not be set. If the group or the ACL cannot be set, the mode grants only what every
    /// user had.
    pub fn apply(&self, file: impl AsFd) -> Vec<Refusal> {
        let path = &descriptor_path(&file);
        let mut refusals = Vec::new();
        // Records a failure, and returns whether the attribute was set.
        let mut record_result = |attribute: &str, result: io::Result<()>| {
            let Err(error) = result else { return true };
            refusals.push(Refusal { attribute: attribute.into(), error });
            false
        };

        // A filesystem that refuses this also refuses the mode below, which reports it.
        let is_restricted = self.restrict(&file).is_ok();
        // Changing the owner clears the setuid bit and capabilities, so it precedes them.
        let has_owner = record_result(Refusal::OWNER, chown(path, Some(self.uid), Some(self.gid)));
        let has_group = has_owner || chown(path, None, Some(self.gid)).is_ok();
        let metadata = match fs::metadata(path) {
            Ok(metadata) => metadata,
            Err(error) => return vec![Refusal { attribute: "any attribute".into(), error }],
        };

        let mut mode = self.mode;
        if !has_owner && !metadata.is_dir() {
            // Otherwise a setuid program would run as the user who restored it.
            mode &= !acl::SETUID_AND_SETGID;
        }
        if !has_group && metadata.gid() != self.gid {
            // The group bits would apply to another group, so grant only what every user had.
            mode = acl::common_mode(mode, self.access_acl());
        }

        // The access ACL comes last: it changes the mode, which may then forbid setting the others.
        for (name, value) in self.xattrs.iter().filter(|(name, _)| name != acl::ACCESS) {
            let set = rustix::fs::setxattr(path, &name[..], value, XattrFlags::empty());
            record_result(&printable_path(name), set.map_err(Into::into));
        }

        if metadata.is_dir() && self.xattrs.iter().all(|(name, _)| name != acl::DEFAULT) {
            record_result("the default ACL", remove_acl(path, acl::DEFAULT));
        }

        if !metadata.is_symlink() {
            let acl = if is_restricted { self.replace_acl(path, mode) } else { Ok(()) };
            if !record_result("the ACL", acl) || !is_restricted {
                mode = acl::common_mode(mode, self.access_acl());
            }
            record_result("the mode", set_mode(path, mode));
        }

        let times = Timestamps {
            last_access: timespec(self.atime),
            last_modification: timespec(self.mtime),
        };
        let set = rustix::fs::utimensat(CWD, path, &times, AtFlags::empty());
        record_result("the times", set.map_err(Into::into));
        refusals
    }

    /// Sets the saved access ACL, adjusted to `mode`, or removes the file's if none was saved.
    fn replace_acl(&self, path: &Path, mode: u32) -> io::Result<()> {
        let Some(saved) = self.access_acl() else { return remove_acl(path, acl::ACCESS) };
        let mut parsed = Acl::parse(saved).ok_or(Errno::INVAL)?;
        parsed.set_mode(mode);
        Ok(rustix::fs::setxattr(path, acl::ACCESS, &parsed.to_bytes(), XattrFlags::empty())?)
    }
}
