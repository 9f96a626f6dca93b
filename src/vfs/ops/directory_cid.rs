//! Computes the CID of the current content of a file or a directory tree. An imported inode keeps its
//! original CID while it is unchanged.

use std::sync::Arc;

use data_encoding::BASE64;
use parking_lot::Mutex;
use rustix::io::Errno;

use crate::content::{
    DirectoryEntry, Link, build_directory, escape_name, inline_block, leaf, symlink, unescape_name,
};
use crate::metadata::{DentryRecord, EntriesDigest, InodeRecord, MetadataError, Origin};
use crate::runtime::Step;
use crate::types::{Block, FileKind, Ino, Name, WideCid};
use crate::vfs::error::VfsError;
use crate::vfs::filesystem::Vfs;

/// Directory entries read per page.
const PAGE: usize = 1024;
/// Entries processed before a walk yields its thread.
const STEP_ENTRIES: usize = 1024;

/// Ignores `NotFound`, so that the walk skips entries that were removed after they were listed.
fn is_gone(error: VfsError) -> Result<(), VfsError> {
    match error {
        VfsError::Metadata(MetadataError::NotFound) => Ok(()),
        other => Err(other),
    }
}

/// A partly processed directory.
struct Frame {
    ino: Ino,
    name: String,
    children: std::vec::IntoIter<(Name, DentryRecord)>,
    built: Vec<DirectoryEntry>,
}

/// A bottom-up tree walk in progress. It uses an explicit stack, because a deep tree could overflow
/// the thread's.
struct Walk {
    version: u64,
    stack: Vec<Frame>,
}

impl Vfs {
    /// Returns the CID of the current content. Dirty files are committed first, and directory nodes
    /// are written to the store. Devices, pipes and sockets are not part of the `UnixFS` view.
    ///
    /// # Errors
    /// Fails if a commit fails, or with `EINVAL` if `ino` is itself a special file.
    pub fn link_of(self: &Arc<Self>, ino: Ino) -> Result<Link, VfsError> {
        self.finish(self.link_steps(ino))
    }

    /// The non-blocking steps of [`Vfs::link_of`]. Writes made after the first step are not waited
    /// for, and may or may not be included.
    pub fn link_steps(
        self: &Arc<Self>,
        ino: Ino,
    ) -> impl FnMut() -> Result<Step<Link, VfsError>, VfsError> + Send + use<> {
        let vfs = Arc::clone(self);
        let walk_permit = Arc::new(Mutex::new(None));
        let (mut committed, mut walk) = (self.options.read_only, None);
        move || {
            if let Some(walk) = &mut walk {
                return vfs.walk_step(walk);
            }
            let is_directory = vfs.record(ino)?.kind == FileKind::Directory;
            if !committed {
                committed = true;
                if is_directory
                    && let Some(link) = vfs.directory_cids.get(ino)
                    && vfs.nodes.dirty_count() == 0
                {
                    return Ok(Step::Done(link));
                }
                let waits = vfs.begin_commits(ino)?;
                return Ok(Step::wait(async move {
                    for wait in waits {
                        wait.await?;
                    }
                    Ok(())
                }));
            }
            if !is_directory {
                let link = vfs.leaf_link(ino)?;
                return link.map(Step::Done).ok_or_else(|| Errno::INVAL.into());
            }
            if let Some(link) = vfs.directory_cids.get(ino) {
                return Ok(Step::Done(link));
            }
            if walk_permit.lock().is_none() {
                let (acquire, walk_permit) =
                    (vfs.directory_cids.walk_permit(), Arc::clone(&walk_permit));
                return Ok(Step::wait(async move {
                    let permit = acquire.await.map_err(|_| Errno::SHUTDOWN)?;
                    *walk_permit.lock() = Some(permit);
                    Ok(())
                }));
            }
            if !vfs.options.read_only {
                vfs.persist()?;
            }
            let version = vfs.directory_cids.version();
            let stack = vec![vfs.frame(ino, String::new())?];
            vfs.walk_step(walk.insert(Walk { version, stack }))
        }
    }

    /// Returns the link to the committed content of a file or symlink, or `None` for a special
    /// file.
    fn leaf_link(&self, ino: Ino) -> Result<Option<Link>, VfsError> {
        if self.patched(ino).is_some_and(|file| !file.is_sealed) {
            let text = "the writer has not computed the CID of a changed file yet; try again";
            return Err(VfsError::Latched(crate::vfs::error::Errno(libc::EAGAIN), text.to_owned()));
        }
        let record = self.record(ino)?;
        if let Some(link) =
            self.imported_link(ino, &record, || Origin::state_of(record.content.as_ref()))?
        {
            return Ok(Some(link));
        }
        let profile = &self.options.profile;
        Ok(match record.kind {
            FileKind::File => Some(if let Some(root) = &record.content {
                // Use the content's size, because the inode's includes uncommitted writes.
                let content = self.namespace.content(root)?;
                let (size, tsize) =
                    content.map_or((record.size, record.size), |c| (c.size, c.tsize));
                Link { cid: *root, size, tsize }
            } else {
                let (link, block) = leaf(profile, &[]);
                self.store.append(&[Block { cid: link.cid, data: block.unwrap_or_default() }])?;
                link
            }),
            FileKind::Symlink => {
                let (link, data) = symlink(profile, &record.target);
                self.store.append(&[Block { cid: link.cid, data }])?;
                Some(link)
            }
            _ => None,
        })
    }

    /// Returns the link that an inode was imported with, if it is still in that `state`.
    fn imported_link(
        &self,
        ino: Ino,
        record: &InodeRecord,
        state: impl FnOnce() -> String,
    ) -> Result<Option<Link>, VfsError> {
        let origin = self.namespace.origin(ino, record)?.filter(|origin| origin.state == state());
        let Some(origin) = origin else { return Ok(None) };
        let cid = origin.wide_cid().ok_or(Errno::IO)?.narrow();
        if let Some(block) = origin.block.filter(|_| inline_block(&cid).is_none()) {
            let data = BASE64.decode(block.as_bytes()).map_err(|_| Errno::IO)?.into();
            self.store.append(&[Block { cid, data }])?;
        }
        let size = if record.kind == FileKind::Directory { 0 } else { record.size };
        Ok(Some(Link { cid, size, tsize: origin.tsize }))
    }

    /// Returns the CID to show for an inode's current `link`, which cannot hold a long inline CID.
    pub(crate) fn public_cid(&self, ino: Ino, link: &Link) -> Result<WideCid, VfsError> {
        let imported =
            self.namespace.origin(ino, &self.record(ino)?)?.and_then(|one| one.wide_cid());
        Ok(imported.filter(|id| id.narrow() == link.cid).unwrap_or_else(|| link.cid.into()))
    }

    /// Returns the link to a directory with these entries, and stores any new nodes.
    fn directory_link(&self, ino: Ino, entries: Vec<DirectoryEntry>) -> Result<Link, VfsError> {
        let state = || {
            let mut digest = EntriesDigest::default();
            entries
                .iter()
                .for_each(|entry| digest.add(&unescape_name(&entry.name), &entry.link.cid));
            digest.state()
        };
        match self.record(ino).and_then(|record| self.imported_link(ino, &record, state)) {
            Ok(Some(link)) => return Ok(link),
            Ok(None) => {}
            Err(error) => is_gone(error)?,
        }
        let mut nodes = Vec::new();
        let link = build_directory(&self.options.profile, entries, &mut |cid, data| {
            nodes.push(Block { cid, data });
            Ok(())
        })?;
        self.store.append(&nodes)?;
        Ok(link)
    }

    fn frame(&self, ino: Ino, name: String) -> Result<Frame, VfsError> {
        let (mut after, mut children) = (0, Vec::new());
        loop {
            let page = self.namespace.read_directory(ino, after, PAGE)?;
            after = page.entries.last().map_or(after, |(_, dentry)| dentry.cookie);
            children.extend(page.entries);
            if page.last {
                return Ok(Frame { ino, name, children: children.into_iter(), built: Vec::new() });
            }
        }
    }

    /// Advances a walk by up to `STEP_ENTRIES` entries.
    fn walk_step(&self, walk: &mut Walk) -> Result<Step<Link, VfsError>, VfsError> {
        for _ in 0..STEP_ENTRIES {
            if let Some(link) = self.walk_one(walk)? {
                return Ok(Step::Done(link));
            }
        }
        // Yield, so that other requests can use this thread and signals are noticed.
        Ok(Step::wait(async {
            tokio::task::yield_now().await;
            Ok(())
        }))
    }

    /// Processes the next entry or completes a directory. Returns the link once the top directory
    /// is complete.
    fn walk_one(&self, Walk { version, stack }: &mut Walk) -> Result<Option<Link>, VfsError> {
        let Some(frame) = stack.last_mut() else { return Err(Errno::IO.into()) };
        if let Some((name, dentry)) = frame.children.next() {
            let name = escape_name(name.as_bytes());
            if dentry.kind == FileKind::Directory {
                match self.directory_cids.get(dentry.ino) {
                    Some(link) => frame.built.push(DirectoryEntry { name, link }),
                    None => match self.frame(dentry.ino, name) {
                        Ok(frame) => stack.push(frame),
                        Err(error) => is_gone(error)?,
                    },
                }
            } else {
                match self.leaf_link(dentry.ino) {
                    Ok(link) => frame.built.extend(link.map(|link| DirectoryEntry { name, link })),
                    Err(error) => is_gone(error)?,
                }
            }
            return Ok(None);
        }
        let Some(done) = stack.pop() else { return Err(Errno::IO.into()) };
        let link = self.directory_link(done.ino, done.built)?;
        self.directory_cids.insert(done.ino, link, *version);
        Ok(match stack.last_mut() {
            Some(parent) => {
                parent.built.push(DirectoryEntry { name: done.name, link });
                None
            }
            None => Some(link),
        })
    }
}
