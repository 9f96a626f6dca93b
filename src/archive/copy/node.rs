//! A file, directory or special file, in the one form that every source yields.

use cairnfs_base::content::Link;
use cairnfs_base::runtime::{SavedAccess, SavedAttributes};
use cairnfs_base::types::{Cid, FileKind, Ino, Timestamp};
use cairnfs_metadata::{InodeFlags, InodeRecord, MetadataError, Origin, TreeView};
use serde::{Deserialize, Serialize};

use crate::node::ImportContent;

/// The name and the value of an extended attribute.
pub type Xattr = (Vec<u8>, Vec<u8>);

/// The data of a file, or the *block file* that keeps the original nodes of an imported directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub root: Cid,
    pub size: u64,
    /// The root of a DAG that is not `UnixFS`, if the content is a CAR file made of that DAG.
    pub dag: Option<Cid>,
    /// Set if a volume that receives the content has its blocks already.
    #[serde(skip)]
    pub stored: Option<Box<ImportContent>>,
}

impl Content {
    pub fn new(root: Cid, size: u64) -> Self {
        Self { root, size, dag: None, stored: None }
    }

    /// Returns the content of a plain file, whose `root` means nothing.
    pub fn unhashed(size: u64) -> Self {
        Self::new(Cid::default(), size)
    }

    /// Returns a content whose blocks a receiving volume has already.
    pub fn stored(content: ImportContent) -> Self {
        let Link { cid, size, .. } = content.link;
        Self { stored: Some(Box::new(content)), ..Self::new(cid, size) }
    }

    /// Returns a link for reading the content, which needs no cumulative size.
    pub(super) fn link(&self) -> Link {
        Link { cid: self.root, size: self.size, tsize: 0 }
    }
}

/// An inode of a source. The attributes that are optional are absent from a plain CAR archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub kind: FileKind,
    /// The permission bits.
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// The number of a device.
    pub rdev: u32,
    pub atime: Option<Timestamp>,
    pub mtime: Option<Timestamp>,
    pub btime: Option<Timestamp>,
    /// The target of a symbolic link.
    pub target: Vec<u8>,
    /// The extended attributes in the order of their names, with the one that stores the flags.
    pub xattrs: Vec<Xattr>,
    /// The node's own replication rule.
    pub policy: String,
    /// A directory's limits, as the text of its `QuotaLimits`.
    pub quota: String,
    /// `None` for an empty file.
    pub content: Option<Content>,
    /// The CID that the node was imported with.
    #[serde(skip)]
    pub origin: Option<Origin>,
    /// A number that the names of one hard-linked inode share.
    pub link: Option<u64>,
    /// The node's number in its tree, if that records one.
    pub inode: Option<Ino>,
    /// Identifies everything below a directory of a backup, with all attributes.
    pub listing: Option<Cid>,
}

impl Node {
    /// Returns a node without content or attributes.
    pub fn of_kind(kind: FileKind) -> Self {
        Self {
            kind,
            mode: None,
            uid: None,
            gid: None,
            rdev: 0,
            atime: None,
            mtime: None,
            btime: None,
            target: Vec::new(),
            xattrs: Vec::new(),
            policy: String::new(),
            quota: String::new(),
            content: None,
            origin: None,
            link: None,
            inode: None,
            listing: None,
        }
    }

    /// Returns the node of an inode's record, without what the metadata stores in other rows.
    pub fn of_record(record: InodeRecord) -> Self {
        Self {
            mode: Some(record.mode),
            uid: Some(record.uid),
            gid: Some(record.gid),
            rdev: record.rdev,
            atime: Some(record.atime),
            mtime: Some(record.mtime),
            content: record.content.map(|root| Content::new(root, record.size)),
            target: record.target,
            policy: record.policy,
            ..Self::of_kind(record.kind)
        }
    }

    /// Loads an inode of a volume.
    pub fn load(view: &TreeView<'_>, ino: Ino) -> Result<Self, MetadataError> {
        let record = view.inode(ino)?;
        let is_hard_linked = record.kind != FileKind::Directory && record.nlink > 1;
        Ok(Self {
            xattrs: if record.has_xattrs { view.xattrs(ino)? } else { Vec::new() },
            origin: view.origin(ino, &record)?,
            link: is_hard_linked.then_some(ino.0),
            inode: Some(ino),
            ..Self::of_record(record)
        })
    }

    pub fn is_directory(&self) -> bool {
        self.kind == FileKind::Directory
    }

    /// Returns the content of a regular file that is not empty.
    pub fn data(&self) -> Option<&Content> {
        self.content.as_ref().filter(|_| self.kind == FileKind::File)
    }

    /// Returns the size of a regular file, and 0 for any other node.
    pub fn size(&self) -> u64 {
        self.data().map_or(0, |content| content.size)
    }

    /// Returns the mode for a node whose source records none.
    pub fn default_mode(&self) -> u32 {
        match self.kind {
            FileKind::Directory => 0o755,
            FileKind::Symlink => 0o777,
            _ => 0o644,
        }
    }

    /// Returns the immutable and append-only flags.
    pub fn flags(&self) -> InodeFlags {
        let stored = self.xattrs.iter().find(|(name, _)| InodeFlags::is_attribute(name));
        stored.map(|(_, letters)| InodeFlags::from_letters(letters)).unwrap_or_default()
    }

    /// Returns the extended attributes other than the flags.
    pub fn ordinary_xattrs(&self) -> impl Iterator<Item = &Xattr> {
        self.xattrs.iter().filter(|(name, _)| !InodeFlags::is_attribute(name))
    }

    /// Returns the attributes other than the flags, if the source records them all.
    pub fn saved_attributes(&self) -> Option<SavedAttributes> {
        Some(SavedAttributes {
            uid: self.uid?,
            gid: self.gid?,
            mode: self.mode?,
            atime: self.atime?,
            mtime: self.mtime?,
            xattrs: self.ordinary_xattrs().cloned().collect(),
        })
    }

    /// Returns the permissions of a directory, if the source records them.
    pub fn saved_access(&self) -> Option<SavedAccess<'_>> {
        Some(SavedAccess { mode: self.mode?, gid: self.gid, xattrs: &self.xattrs })
    }

    /// Compares the type and the data. The entries of directories are not examined.
    pub fn has_content_of(&self, other: &Self) -> bool {
        let root_of = |node: &Self| node.data().map(|content| content.root);
        self.kind == other.kind
            && self.target == other.target
            && self.rdev == other.rdev
            && root_of(self) == root_of(other)
    }

    /// Compares mode, owner, policy rule, the extended attributes other than the flags and, except
    /// for a directory, the modification time.
    pub fn has_ordinary_attributes_of(&self, other: &Self) -> bool {
        self.mode == other.mode
            && self.uid == other.uid
            && self.gid == other.gid
            && self.ordinary_xattrs().eq(other.ordinary_xattrs())
            && self.policy == other.policy
            && (self.is_directory() || self.mtime == other.mtime)
    }

    /// Like [`Self::has_ordinary_attributes_of`], and compares the flags too.
    pub fn has_attributes_of(&self, other: &Self) -> bool {
        self.has_ordinary_attributes_of(other) && self.flags() == other.flags()
    }
}
