//! Fills the replies to READDIR and READDIRPLUS, each of which is one page of a directory listing.
//!
//! READDIRPLUS also returns the attributes of each entry, and counts as a lookup of it: the kernel
//! gets a reference to the inode, which it later returns with FORGET. A reference that was taken
//! for an entry that never reaches the kernel must be returned here.

use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;

use cairnfs_base::types::{FileKind, Ino};
use fuser::{Errno, ReplyDirectory, ReplyDirectoryPlus, Request};

use super::filesystem::CairnFs;
use super::reply::{GENERATION, attributes, file_type, inode_number};
use crate::DirEntry;

/// Adds an entry to a READDIR reply. Returns `true`, without adding it, if the reply is full.
pub(super) fn add_entry(reply: &mut ReplyDirectory, entry: &DirEntry) -> bool {
    let name = OsStr::from_bytes(&entry.name);
    reply.add(inode_number(entry.ino), entry.cookie, file_type(entry.kind), name)
}

/// Replies to READDIR with as many of `entries` as fit.
pub(super) fn send_entries(mut reply: ReplyDirectory, entries: Vec<DirEntry>) {
    for entry in entries {
        let is_full = add_entry(&mut reply, &entry);
        if is_full {
            break;
        }
    }
    reply.ok();
}

/// A READDIRPLUS reply that is being filled.
pub(super) struct ReaddirplusPage<'f> {
    filesystem: &'f CairnFs,
    reply: ReplyDirectoryPlus,
    directory: Ino,
    /// The ID of the thread that lists the directory.
    lister: u32,
    is_first_page: bool,
    /// Whether the page may end before it is full. Only the first page may, and only once it has an
    /// entry, because the kernel takes an empty reply as the end of the listing.
    may_end_early: bool,
    /// The inodes in the reply for which a reference was taken.
    referenced: Vec<Ino>,
}

impl<'f> ReaddirplusPage<'f> {
    /// Starts the page of `directory` that begins at `offset`.
    pub fn new(
        filesystem: &'f CairnFs,
        request: &Request,
        directory: Ino,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) -> Self {
        Self {
            filesystem,
            reply,
            directory,
            lister: request.pid(),
            is_first_page: offset == 0,
            may_end_early: false,
            referenced: Vec::new(),
        }
    }

    /// Adds an entry with its attributes. Breaks, without adding it, if the page is full or ends
    /// early at a file whose attributes the caller is unlikely to want.
    pub fn add(&mut self, entry: &DirEntry) -> ControlFlow<()> {
        if self.may_end_early
            && entry.kind != FileKind::Directory
            && !self.filesystem.readdirplus.take_credit(self.lister)
        {
            return ControlFlow::Break(());
        }

        // This takes a reference to the inode, except for `.` and `..`.
        let Some(found) = self.filesystem.active.listed_entry(self.directory, entry) else {
            // The inode is gone or unreadable, which a lookup of its name reports.
            return ControlFlow::Continue(());
        };
        let found = self.filesystem.owners.entry_for_kernel(found);
        let name = OsStr::from_bytes(&entry.name);
        let attr = attributes(&found);
        let ttl = &found.times.entry;
        self.may_end_early = self.is_first_page;

        let is_full =
            self.reply.add(inode_number(entry.ino), entry.cookie, name, ttl, &attr, GENERATION);
        // The kernel owns the reference only if the entry is in the reply.
        if !entry.is_dot() {
            if is_full {
                self.filesystem.fs.forget(entry.ino, 1);
            } else {
                self.referenced.push(entry.ino);
            }
        }
        if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Sends the page, which hands its references to the kernel.
    pub fn send(self) {
        self.reply.ok();
    }

    /// Returns the references that were taken, and sends `error` instead of the page.
    pub fn fail(self, error: Errno) {
        for ino in self.referenced {
            self.filesystem.fs.forget(ino, 1);
        }
        self.reply.error(error);
    }
}
