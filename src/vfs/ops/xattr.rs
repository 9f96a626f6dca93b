//! Extended attributes: stored ones, ACLs, and the virtual `user.cairn.*` attributes.
//!
//! Stored attributes and ACLs are rows in the metadata. A virtual attribute is computed when it is
//! read, and shows a file's CID (its content hash), replicas, state or replication policy. Only the
//! policy can be set. A CID may need a commit or a tree walk first, so virtual attributes are read
//! in steps.

use std::sync::Arc;

use cairnfs_base::runtime::{Clock, Step, User};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Acl, BackendId, FileKind, Ino, Timestamp, acl};
use cairnfs_metadata::{
    Catalog, Checks, CopyRecord, InodeFlags, PinState, Principal, Tree, TreeCheck, VerifyMethod,
    XattrEditor, XattrFlags,
};
use cairnfs_replication::{CopyStates, Replicator};
use rustix::io::Errno;
use serde::Serialize;

use super::directory_cid::CidCalculator;
use crate::base::Base;
use crate::base::access::WriteAccess;
use crate::base::inodes::Inodes;
use crate::base::locks::FileLocks;
use crate::base::policies::Policies;
use crate::caller::Caller;
use crate::error::{Result, VfsError};
use crate::node::NodeTable;
use crate::options::VfsOptions;
use crate::shared::Shared;

pub(crate) const VIRTUAL_PREFIX: &[u8] = b"user.cairn.";
/// The supported attribute namespaces.
const NAMESPACES: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];
/// Largest value (Linux `XATTR_SIZE_MAX`).
const MAX_VALUE_BYTES: usize = 65_536;
/// Longest name (Linux `XATTR_NAME_MAX`).
const MAX_NAME_BYTES: usize = 255;

/// An element of `user.cairn.copies`.
#[derive(Serialize)]
struct ReplicaInfo<'c> {
    backend: &'c BackendId,
    state: &'static str,
    at: Timestamp,
    method: VerifyMethod,
}

impl<'c> ReplicaInfo<'c> {
    fn new(copy: &'c CopyRecord, states: &CopyStates) -> Self {
        Self { backend: &copy.backend, state: states.name(copy), at: copy.at, method: copy.method }
    }
}

component! {
    /// Reads and changes extended attributes.
    pub(crate) struct Xattrs(shared: &Shared, base: &Base, cids: &Arc<CidCalculator>) {
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        xattr_editor: Arc<XattrEditor> = Arc::clone(&shared.namespace.xattrs),
        replicator: Arc<Replicator> = Arc::clone(&shared.replicator),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
        access: Arc<WriteAccess> = Arc::clone(&base.access),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        policies: Arc<Policies> = Arc::clone(&base.policies),
        cids: Arc<CidCalculator> = Arc::clone(cids),
    }
}

impl Xattrs {
    /// Returns the steps that read a virtual attribute. Some attributes commit dirty data first.
    pub fn get_xattr_steps(
        self: &Arc<Self>,
        ino: Ino,
        name: &[u8],
    ) -> impl FnMut() -> Result<Step<Vec<u8>, VfsError>> + Send + use<> {
        let xattrs = Arc::clone(self);
        let mut link_steps = self.cids.link_steps(ino);
        let name = name.strip_prefix(VIRTUAL_PREFIX).unwrap_or_default().to_vec();
        move || {
            let needs_commit = match name.as_slice() {
                b"cid" => true,
                // A directory has no replicas of its own.
                b"copies" => xattrs.inodes.record(ino)?.kind != FileKind::Directory,
                _ => false,
            };
            if !needs_commit {
                return xattrs.virtual_xattr(ino, &name).map(Step::Done);
            }

            // Computing the link commits the file, which `copies` needs as well.
            match link_steps()? {
                Step::Wait(wait) => Ok(Step::Wait(wait)),
                Step::Done(link) if name == b"cid" => {
                    Ok(Step::Done(xattrs.cids.public_cid(ino, &link)?.to_string().into_bytes()))
                }
                Step::Done(_) => xattrs.virtual_xattr(ino, &name).map(Step::Done),
            }
        }
    }

    /// Like [`Self::get_xattr_steps`], but checks the permissions of `caller`.
    ///
    /// The kernel checks only the inode itself, but a directory's CID is derived from everything
    /// below it. It is refused with EACCES unless the process can read all of that.
    pub fn get_xattr_steps_as(
        self: &Arc<Self>,
        ino: Ino,
        name: &[u8],
        caller: Caller,
    ) -> impl FnMut() -> Result<Step<Vec<u8>, VfsError>> + Send + use<> {
        // An unknown caller gets an ID that no user has.
        let uid = caller.uid.unwrap_or(u32::MAX);
        let xattrs = Arc::clone(self);
        let mut steps = self.get_xattr_steps(ino, name);
        let is_privileged = uid == 0 || uid == rustix::process::geteuid().as_raw();
        let mut access_check =
            (!is_privileged && name == b"user.cairn.cid").then(|| TreeCheck::new(ino));
        let mut user = None;
        move || {
            if let Some(check) = &mut access_check
                && xattrs.inodes.record(ino)?.kind == FileKind::Directory
            {
                let user = user.get_or_insert_with(|| {
                    Principal::User(Arc::new(User { uid, groups: caller.groups() }))
                });
                match check.step(&xattrs.tree, user)? {
                    // The caller can read the whole tree.
                    Some(true) => access_check = None,
                    Some(false) => return Err(Errno::ACCESS.into()),
                    // The check of a large tree is not finished yet, and continues in the next
                    // step.
                    None => {
                        return Ok(Step::wait(async {
                            tokio::task::yield_now().await;
                            Ok(())
                        }));
                    }
                }
            }

            steps()
        }
    }

    /// Returns a virtual attribute other than the CID. `name` is without [`VIRTUAL_PREFIX`].
    fn virtual_xattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>> {
        match name {
            b"policy" => Ok(self.policies.policy_of(ino)?.to_string().into_bytes()),
            b"copies" => self.copies_json(ino),
            b"state" => self.state_text(ino).map(String::into_bytes),
            b"ignored" if self.inodes.record(ino)?.is_ignored => Ok(b"1".to_vec()),
            b"volume" if ino == Ino::ROOT => Ok(self.options.volume_dir.clone()),
            _ => Err(Errno::NODATA.into()),
        }
    }

    /// Returns the value of `user.cairn.copies`: a JSON array with one element for each replica.
    fn copies_json(&self, ino: Ino) -> Result<Vec<u8>> {
        let content = match &self.inodes.record(ino)?.protected_content() {
            Some(root) => self.catalog.content(root)?,
            None => None,
        };
        let copies = content.map(|content| content.copies).unwrap_or_default();
        let states = self.replicator.copy_states();
        let shown: Vec<_> = copies.iter().map(|copy| ReplicaInfo::new(copy, &states)).collect();
        serde_json::to_vec(&shown).map_err(|_| Errno::IO.into())
    }

    /// Returns the value of `user.cairn.state`: the local state, how the number of replicas
    /// compares with the policy, and the replication status as `cairn pin status` shows it. A file
    /// without content has only the first.
    fn state_text(&self, ino: Ino) -> Result<String> {
        let local = self.local_state(ino);
        let inode = self.inodes.record(ino)?;
        if inode.is_ignored {
            return Ok(format!("{local} ignored"));
        }
        let Some(root) = inode.content else { return Ok(local.to_owned()) };
        let Some(content) = self.catalog.content(&root)? else { return Ok(local.to_owned()) };
        let pin = match content.pin {
            PinState::BelowMin => "below_min",
            PinState::BelowTarget => "below_target",
            PinState::AtTarget => "at_target",
            PinState::OverMax => "over_max",
        };

        let shown = self.replicator.show_pins(&[(root, content)])?;
        let status = shown.first().map_or("", |shown| shown.status.as_str());
        Ok(format!("{local} {pin} {status}"))
    }

    /// Returns `error` if a failed commit has not been reported yet, `staged` if uncommitted
    /// changes have been synced to the local disk, `dirty` for other uncommitted changes, and
    /// otherwise `clean`.
    fn local_state(&self, ino: Ino) -> &'static str {
        let Some(node) = self.nodes.get(ino) else { return "clean" };
        let state = node.state.read();
        if node.failures.lock().is_unreported() {
            "error"
        } else if state.is_recorded() {
            "staged"
        } else if state.is_dirty() {
            "dirty"
        } else {
            "clean"
        }
    }

    /// Sets an extended attribute. `flags` do not apply to ACLs or to the policy.
    pub fn set_xattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        flags: XattrFlags,
        checks: Checks,
    ) -> Result<()> {
        self.access.refuse_read_only(&[ino])?;
        self.inodes.flags(ino)?.in_force(checks).permit_change()?;
        if value.len() > MAX_VALUE_BYTES {
            return Err(Errno::TOOBIG.into());
        }
        if name.is_empty() || name.len() > MAX_NAME_BYTES {
            return Err(Errno::RANGE.into());
        }
        if name == acl::ACCESS || name == acl::DEFAULT {
            let list = Acl::parse(value).ok_or(Errno::INVAL)?;
            let drop_setgid = false;
            return self.set_acl(ino, name, &list, drop_setgid, checks);
        }

        // Other `system.` attributes belong to the kernel or are undefined.
        if !NAMESPACES.iter().any(|prefix| name.starts_with(prefix)) {
            return Err(Errno::OPNOTSUPP.into());
        }
        if name == b"user.cairn.policy" {
            return self.policies.set_policy_text(ino, value);
        }
        if name.starts_with(VIRTUAL_PREFIX) {
            return Err(Errno::PERM.into());
        }

        self.locks.refuse_busy(ino)?;
        self.xattr_editor.set_xattr(ino, name, value, flags, self.clock.now())?;
        self.inodes.reload(&[ino])
    }

    /// Returns the names of the stored attributes. Virtual attributes are omitted, so that copy
    /// tools do not carry them along.
    pub fn list_xattrs(&self, ino: Ino) -> Result<Vec<Vec<u8>>> {
        if !self.inodes.record(ino)?.has_xattrs {
            return Ok(Vec::new());
        }
        let mut names = self.tree.list_xattrs(ino)?;
        names.retain(|name| !InodeFlags::is_attribute(name));
        Ok(names)
    }

    /// Removes a stored attribute. Removing `user.cairn.policy` clears the inode's rule.
    pub fn remove_xattr(&self, ino: Ino, name: &[u8], checks: Checks) -> Result<()> {
        self.access.refuse_read_only(&[ino])?;
        self.inodes.flags(ino)?.in_force(checks).permit_change()?;
        if name == b"user.cairn.policy" {
            return self.policies.set_policy_text(ino, b"");
        }
        if name.starts_with(VIRTUAL_PREFIX) {
            return Err(Errno::PERM.into());
        }

        self.locks.refuse_busy(ino)?;
        self.xattr_editor.remove_xattr(ino, name, self.clock.now())?;
        self.inodes.reload(&[ino])
    }

    /// Sets the ACL called `name`, either [`acl::ACCESS`] or [`acl::DEFAULT`]. An empty list
    /// removes it. `drop_setgid` says that the caller may not keep the setgid bit.
    pub fn set_acl(
        &self,
        ino: Ino,
        name: &[u8],
        list: &Acl,
        drop_setgid: bool,
        checks: Checks,
    ) -> Result<()> {
        self.access.refuse_read_only(&[ino])?;
        self.inodes.flags(ino)?.in_force(checks).permit_change()?;
        match self.inodes.record(ino)?.kind {
            FileKind::Symlink => return Err(Errno::OPNOTSUPP.into()),
            FileKind::Directory => {}
            _ if name == acl::DEFAULT && !list.is_empty() => return Err(Errno::ACCESS.into()),
            _ => {}
        }

        self.locks.refuse_busy(ino)?;
        self.xattr_editor.set_acl(ino, name, list, drop_setgid, self.clock.now())?;
        self.inodes.reload(&[ino])
    }
}
