//! Reads, compares and applies the attributes of an inode: everything but its data and its names.
//!
//! `cairn adopt` and `cairn leave` move files between a volume and a *plain folder*, which is an
//! ordinary directory. One type describes both sides, so that an original can be compared with its
//! copy.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_archive::copy::node::{Content, Node};
use cairnfs_base::runtime::SavedAttributes;
use cairnfs_base::types::{FileKind, Ino, Timestamp, acl};
use cairnfs_metadata::InodeFlags;
use cairnfs_vfs::{SetAttr, Vfs, VfsError};
use rustix::fs::{AtFlags, CWD, FileType, IFlags, StatxFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::folder::open_for_reading;

/// The immutable (`chattr +i`) and append-only (`chattr +a`) flags. They are the only inode flags
/// that this module handles. `statx` reports them in the same bits as `FS_IOC_GETFLAGS`.
const CHATTR_FLAGS: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);
/// The longest value of an extended attribute, and the longest list of names.
const MAX_XATTR_BYTES: usize = 64 << 10;
/// The bits of a mode apart from the file type.
const PERMISSION_BITS: u32 = 0o7777;
const OWNER_RWX: u32 = 0o700;
/// The Linux file types, each with its counterpart in a volume.
const KINDS: [(FileType, FileKind); 7] = [
    (FileType::RegularFile, FileKind::File),
    (FileType::Directory, FileKind::Directory),
    (FileType::Symlink, FileKind::Symlink),
    (FileType::Fifo, FileKind::Fifo),
    (FileType::Socket, FileKind::Socket),
    (FileType::CharacterDevice, FileKind::CharDevice),
    (FileType::BlockDevice, FileKind::BlockDevice),
];

/// The flags of `setxattr` that let it either create or replace an attribute.
const CREATE_OR_REPLACE: (bool, bool) = (false, false);

/// The attributes of a plain file or of an inode of the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attributes {
    pub kind: FileKind,
    /// The permission bits, without the file type.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub rdev: u32,
    /// 0 unless it is a regular file.
    pub size: u64,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
    pub xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The immutable and append-only bits.
    pub flags: u32,
}

/// Returns whether a volume can store the extended attribute `name`.
pub(super) fn is_storable_xattr(name: &[u8]) -> bool {
    let namespaces: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];
    let is_acl = name == acl::ACCESS || name == acl::DEFAULT;
    let has_known_prefix = namespaces.iter().any(|prefix| name.starts_with(prefix));
    is_acl || (has_known_prefix && !name.starts_with(b"user.cairn."))
}

/// Lists the extended attributes of `path`. The list is empty if its filesystem supports none.
pub(super) fn xattr_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let mut list = Vec::with_capacity(MAX_XATTR_BYTES);
    match rustix::fs::llistxattr(path, rustix::buffer::spare_capacity(&mut list)) {
        Ok(_) | Err(Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(list.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect())
}

/// Reads the values of the extended attributes that a volume can store.
fn storable_xattrs(path: &Path) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut xattrs = BTreeMap::new();
    for name in xattr_names(path)?.into_iter().filter(|name| is_storable_xattr(name)) {
        let mut value = vec![0; MAX_XATTR_BYTES];
        let len = match rustix::fs::lgetxattr(path, name.as_slice(), &mut value[..]) {
            // The attribute has been removed since the listing.
            Err(Errno::NODATA) => continue,
            result => result?,
        };
        xattrs.insert(name, value[..len].to_vec());
    }
    Ok(xattrs)
}

/// Returns the immutable and append-only flags of `path`, without following a symbolic link.
pub(super) fn flags_of(path: &Path) -> io::Result<u32> {
    let metadata = rustix::fs::statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())?;
    Ok(metadata.stx_attributes.bits() as u32 & CHATTR_FLAGS.bits())
}

/// Sets the immutable and append-only flags. The file is opened only if they differ.
pub(super) fn set_flags(path: &Path, flags: u32) -> io::Result<()> {
    if flags_of(path)? == flags {
        return Ok(());
    }
    set_flags_of_file(&open_for_reading(path)?, flags)
}

/// Sets the immutable and append-only flags of an open file, and keeps its other flags.
pub(super) fn set_flags_of_file(file: &File, flags: u32) -> io::Result<()> {
    let others = rustix::fs::ioctl_getflags(file)?.difference(CHATTR_FLAGS);
    Ok(rustix::fs::ioctl_setflags(file, others | IFlags::from_bits_retain(flags))?)
}

/// Returns the immutable and append-only flags of an inode of the volume.
pub(super) fn inode_flags(vfs: &Vfs, ino: Ino) -> Result<u32, VfsError> {
    Ok(vfs.inode_flags(ino)?.bits())
}

/// Sets the immutable and append-only flags of an inode of the volume, if they differ.
pub(super) fn set_inode_flags(vfs: &Vfs, ino: Ino, flags: u32) -> Result<(), VfsError> {
    if inode_flags(vfs, ino)? == flags {
        Ok(())
    } else {
        vfs.set_inode_flags(ino, InodeFlags::from_bits(flags))
    }
}

/// Lets the owner add and remove the entries of a plain directory. The mode of a directory that
/// belongs to another user is left as it is.
pub(super) fn make_writable(directory: &Path) -> io::Result<()> {
    set_flags(directory, 0)?;
    let metadata = fs::metadata(directory)?;
    if metadata.mode() & OWNER_RWX == OWNER_RWX
        || metadata.uid() != rustix::process::geteuid().as_raw()
    {
        return Ok(());
    }
    fs::set_permissions(
        directory,
        Permissions::from_mode(metadata.mode() & PERMISSION_BITS | OWNER_RWX),
    )
}

impl Attributes {
    /// Reads the attributes of an entry of the plain folder.
    pub fn of_plain(path: &Path) -> io::Result<Self> {
        let metadata = fs::symlink_metadata(path)?;
        let file_type = FileType::from_raw_mode(metadata.mode());
        let (_, kind) = *KINDS.iter().find(|(plain, _)| *plain == file_type).ok_or(Errno::INVAL)?;

        let xattrs = storable_xattrs(path)?;
        let target = if metadata.is_symlink() { fs::read_link(path)? } else { PathBuf::new() };
        let time = |seconds, nanoseconds: i64| Timestamp {
            seconds,
            nanoseconds: nanoseconds.cast_unsigned() as u32,
        };

        Ok(Self {
            kind,
            mode: metadata.mode() & PERMISSION_BITS,
            uid: metadata.uid(),
            gid: metadata.gid(),
            rdev: metadata.rdev() as u32,
            size: if metadata.is_file() { metadata.len() } else { 0 },
            atime: time(metadata.atime(), metadata.atime_nsec()),
            mtime: time(metadata.mtime(), metadata.mtime_nsec()),
            target: target.into_os_string().into_vec(),
            xattrs,
            flags: flags_of(path)?,
        })
    }

    /// Reads the attributes of an inode of the volume.
    pub fn of_inode(vfs: &Arc<Vfs>, ino: Ino) -> Result<Self, VfsError> {
        let record = vfs.attributes(ino)?;
        let mut xattrs = BTreeMap::new();
        for name in vfs.list_xattrs(ino)? {
            let value = vfs.get_xattr(ino, &name)?;
            xattrs.insert(name, value);
        }

        Ok(Self {
            kind: record.kind,
            mode: record.mode,
            uid: record.uid,
            gid: record.gid,
            rdev: record.rdev,
            size: if record.kind == FileKind::File { record.size } else { 0 },
            atime: record.atime,
            mtime: record.mtime,
            target: record.target,
            xattrs,
            flags: inode_flags(vfs, ino)?,
        })
    }

    /// Compares all attributes except the access time, which a read changes, and the flags, which
    /// are cleared for a rename.
    pub fn matches(&self, other: Self) -> bool {
        *self == Self { atime: self.atime, flags: self.flags, ..other }
    }

    /// Returns the node of a plain entry for its copy, without the flags. Those would forbid the
    /// copy's further names or entries.
    pub fn to_node(&self) -> Node {
        Node {
            mode: Some(self.mode),
            uid: Some(self.uid),
            gid: Some(self.gid),
            rdev: self.rdev,
            atime: Some(self.atime),
            mtime: Some(self.mtime),
            target: self.target.clone(),
            xattrs: self.xattrs.clone().into_iter().collect(),
            content: (self.size > 0).then(|| Content::unhashed(self.size)),
            ..Node::of_kind(self.kind)
        }
    }

    /// Gives an inode of the volume these attributes, and removes its other extended attributes.
    /// The flags are cleared first and set last, because they forbid the other changes.
    pub fn apply_to_inode(&self, vfs: &Vfs, ino: Ino) -> Result<(), VfsError> {
        set_inode_flags(vfs, ino, 0)?;
        for name in vfs.list_xattrs(ino)?.iter().filter(|name| !self.xattrs.contains_key(*name)) {
            vfs.remove_xattr(ino, name)?;
        }
        for (name, value) in &self.xattrs {
            vfs.set_xattr(ino, name, value, CREATE_OR_REPLACE)?;
        }

        let set = SetAttr {
            mode: Some(self.mode),
            uid: Some(self.uid),
            gid: Some(self.gid),
            atime: Some(Some(self.atime)),
            mtime: Some(Some(self.mtime)),
            ..SetAttr::default()
        };
        vfs.set_attributes(ino, &set)?;
        set_inode_flags(vfs, ino, self.flags)
    }

    /// Returns the attributes in the form that is applied to a plain file. The immutable and
    /// append-only flags are left out, because they would prevent a rename.
    pub fn to_saved(&self) -> SavedAttributes {
        let Self { uid, gid, mode, atime, mtime, .. } = *self;
        SavedAttributes {
            uid,
            gid,
            mode,
            atime,
            mtime,
            xattrs: self.xattrs.clone().into_iter().collect(),
        }
    }
}
