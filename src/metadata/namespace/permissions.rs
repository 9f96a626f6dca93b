//! Evaluates modes and ACLs for requests that the kernel does not check: HTTP, and anything that
//! reveals a whole tree at once.
//!
//! A [`Principal`] names the user, and checks one inode. A [`TreeCheck`] extends that to everything
//! below a directory, one page of entries at a time.

use std::sync::Arc;

use cairnfs_base::runtime::User;
use cairnfs_base::types::{Acl, FileKind, Ino, acl};

use super::directory::Tree;
use super::limits::MAX_DEPTH;
use super::view::TreeView;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::records::{InodeRecord, damaged};

/// Directory entries that one step of a [`TreeCheck`] examines.
const PAGE: usize = 1024;

// The permission bits of a mode, by class.
const OWNER_BITS: u32 = 0o700;
const GROUP_BITS: u32 = 0o070;
const OTHER_BITS: u32 = 0o007;
const GROUP_SEARCH: u32 = 0o010;

/// The identity that permissions are evaluated for.
pub enum Principal {
    /// The volume's owner or root, who can read the volume folder anyway.
    Owner,
    /// An unidentified user, who may be in any group and in any ACL entry.
    Anyone,
    /// A user whose identity and groups are known.
    User(Arc<User>),
}

impl Principal {
    // The access bits that `may` checks.
    pub const READ: u32 = 0o4;
    pub const WRITE: u32 = 0o2;
    pub const SEARCH: u32 = 0o1;

    /// Returns the user `uid`. A user without an account is in no group.
    fn with_uid(uid: u32) -> Self {
        let user = User::find(&uid.to_string());
        Self::User(user.unwrap_or_else(|_| Arc::new(User { uid, groups: Vec::new() })))
    }

    /// Returns whether the inode itself grants all bits of `access`. Its ancestors are not
    /// examined.
    pub fn may(&self, tree: &Tree, ino: Ino, record: &InodeRecord, access: u32) -> Result<bool> {
        Ok(match self {
            Self::Owner => true,
            Self::Anyone => tree.access_list(ino, record)?.allows_anyone(access),
            Self::User(user) if user.uid == 0 => true,
            Self::User(user) => {
                let list = tree.access_list(ino, record)?;
                list.allows((user.uid, &user.groups), (record.uid, record.gid), access)
            }
        })
    }

    /// Returns whether everything at and below `top` is readable, which access to its CID and DAG
    /// requires.
    pub fn may_read_all(&self, tree: &Tree, top: Ino) -> Result<bool> {
        let mut check = TreeCheck::new(top);
        loop {
            if let Some(allowed) = check.step(tree, self)? {
                return Ok(allowed);
            }
        }
    }
}

/// A directory that has passed the check, and whose entries are still to be listed.
struct PendingListing {
    directory: Ino,
    /// The cookie after which the listing continues.
    after: u64,
}

/// [`Principal::may_read_all`] in short steps, for callers that must stay interruptible.
pub struct TreeCheck {
    /// The inodes that were listed, and whose permissions are still to be checked.
    unchecked: Vec<Ino>,
    /// The directories whose listing has not reached the end.
    unlisted: Vec<PendingListing>,
}

impl TreeCheck {
    /// Starts a check of the inode `top` and everything below it.
    pub fn new(top: Ino) -> Self {
        Self { unchecked: vec![top], unlisted: Vec::new() }
    }

    /// Checks one page of entries. Returns whether `principal` may read the whole tree, or `None`
    /// if that takes another step.
    pub fn step(&mut self, tree: &Tree, principal: &Principal) -> Result<Option<bool>> {
        if matches!(principal, Principal::Owner) {
            return Ok(Some(true));
        }

        for ino in self.unchecked.drain(..) {
            let record = match tree.inode(ino) {
                // Removed since it was listed.
                Err(MetadataError::NotFound) => continue,
                record => record?,
            };

            let access = match record.kind {
                FileKind::Directory => Principal::READ | Principal::SEARCH,
                FileKind::File => Principal::READ,
                // Whoever can search a directory can read the symlinks in it.
                _ => continue,
            };
            if !principal.may(tree, ino, &record, access)? {
                return Ok(Some(false));
            }

            if record.kind == FileKind::Directory {
                self.unlisted.push(PendingListing { directory: ino, after: 0 });
            }
        }

        let Some(PendingListing { directory, after }) = self.unlisted.pop() else {
            return Ok(Some(true));
        };
        let page = tree.read_directory(directory, after, PAGE)?;
        if !page.last
            && let Some((_, last)) = page.entries.last()
        {
            self.unlisted.push(PendingListing { directory, after: last.cookie });
        }
        self.unchecked.extend(page.entries.iter().map(|(_, entry)| entry.ino));
        Ok(None)
    }
}

/// Makes the access ACL among `xattrs`, if there is one, agree with `mode`.
fn apply_mode_to_acl(mode: u32, xattrs: &mut [(Vec<u8>, Vec<u8>)]) {
    let stored = xattrs.iter_mut().find(|(name, _)| name == acl::ACCESS);
    if let Some((_, value)) = stored
        && let Some(mut list) = Acl::parse(value)
    {
        list.set_mode(mode);
        *value = list.to_bytes();
    }
}

impl TreeView<'_> {
    /// Like [`Principal::may`] for [`Principal::Anyone`], at the moment of this view.
    pub fn allows_anyone(&self, ino: Ino, record: &InodeRecord, access: u32) -> Result<bool> {
        let xattrs = if record.has_xattrs { self.xattrs(ino)? } else { Vec::new() };
        let stored = xattrs.iter().find(|(name, _)| name == acl::ACCESS);
        let list = stored.and_then(|(_, value)| Acl::parse(value)).filter(|list| !list.is_empty());
        Ok(list.unwrap_or_else(|| Acl::of_mode(record.mode)).allows_anyone(access))
    }
}

impl Tree {
    /// Returns the inode's access ACL, or the equivalent of its mode.
    fn access_list(&self, ino: Ino, record: &InodeRecord) -> Result<Acl> {
        if record.has_xattrs {
            let stored = match self.get_xattr(ino, acl::ACCESS) {
                Err(MetadataError::NoAttribute) => None,
                value => Acl::parse(&value?),
            };
            if let Some(list) = stored
                && !list.is_empty()
            {
                return Ok(list);
            }
        }
        Ok(Acl::of_mode(record.mode))
    }

    /// Removes from a snapshot's copy of `top` each permission class that could let in a user
    /// whom an ancestor of `top` keeps out. The snapshot has no copy of those ancestors.
    pub(crate) fn restrict_to_ancestors(
        &self,
        top: Ino,
        copy: &mut InodeRecord,
        xattrs: &mut [(Vec<u8>, Vec<u8>)],
    ) -> Result<()> {
        let original = self.inode(top)?;
        let has_named_entries = !self.access_list(top, &original)?.is_minimal();
        let mut ancestor_ino = original.parent;
        for _ in 0..MAX_DEPTH {
            // The root is on the path to the snapshot too, so it needs no check.
            if top == Ino::ROOT || ancestor_ino == Ino::ROOT {
                apply_mode_to_acl(copy.mode, xattrs);
                return Ok(());
            }

            let ancestor = self.inode(ancestor_ino)?;
            let list = self.access_list(ancestor_ino, &ancestor)?;
            if !list.allows_anyone(Principal::SEARCH) {
                // Others always lose access. The group keeps it only if the same group can enter
                // the ancestor, and no ACL makes the group bits apply to further users.
                let same_group = ancestor.gid == copy.gid && !has_named_entries;
                let group_enters =
                    same_group && list.is_minimal() && ancestor.mode & GROUP_SEARCH != 0;
                copy.mode &= if group_enters { !OTHER_BITS } else { !(GROUP_BITS | OTHER_BITS) };

                let owner = Principal::with_uid(copy.uid);
                if !owner.may(self, ancestor_ino, &ancestor, Principal::SEARCH)? {
                    copy.mode &= !OWNER_BITS;
                }
            }
            ancestor_ino = ancestor.parent;
        }

        Err(damaged(&keys::inode(top), "its parents form a cycle"))
    }
}
