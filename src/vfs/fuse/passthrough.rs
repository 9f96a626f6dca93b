//! FUSE passthrough: the kernel reads a file directly from a *backing file*, without sending
//! requests. The backing file is the segment file of the local store that holds the same bytes.
//! See `src/docs/design/interfaces.md`.
//!
//! All concurrent opens of an inode must use the same mode and the same backing file, or the open
//! fails with `EIO` (`fuse_file_io_open` in fs/fuse/iomode.c). The first open therefore decides for
//! all, until the last release, which the kernel sends after dropping its own reference.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Once, OnceLock};

use cairnfs_base::telemetry;
use cairnfs_base::types::Ino;
use fuser::{BackingId, FopenFlags, InitFlags, KernelConfig, ReplyOpen};
use parking_lot::Mutex;

use super::reply::{file_handle, open_flags};
use crate::HandleId;
use crate::interface::{Opened, Operations};

/// The open handles of an inode, and the mode that they all share.
#[derive(Default)]
struct OpenInode {
    handles: HashSet<HandleId>,
    /// The backing file, or `None` for ordinary read requests. Resolved outside the table's lock,
    /// because that looks up every block of the file.
    backing: Arc<OnceLock<Option<BackingId>>>,
}

/// Chooses the backing file of each open inode, and keeps it until the last release.
pub(super) struct Passthrough {
    opened: Mutex<HashMap<Ino, OpenInode>>,
    /// Limits the warning about a failed passthrough to one per mount.
    warned: Once,
}

impl Passthrough {
    pub fn new() -> Self {
        Self { opened: Mutex::default(), warned: Once::new() }
    }

    /// Requests passthrough, and returns whether the kernel supports it
    /// (Documentation/filesystems/fuse-passthrough.rst).
    pub fn negotiate(config: &mut KernelConfig) -> bool {
        // The kernel allows two stacking levels; leave one for an overlay on top.
        let agreed = config.add_capabilities(InitFlags::FUSE_PASSTHROUGH).is_ok()
            && config.set_max_stack_depth(1).is_ok();
        if !agreed {
            tracing::warn!(
                "passthrough is unavailable: it needs Linux 6.9 with CONFIG_FUSE_PASSTHROUGH"
            );
        }
        agreed
    }

    /// Replies to an open. A file that cannot use passthrough gets read requests.
    pub fn open(&self, fs: &dyn Operations, ino: Ino, file: Opened, reply: ReplyOpen) {
        let id = file.id;
        let backing = {
            let mut table = self.opened.lock();
            let opened = table.entry(ino).or_default();
            opened.handles.insert(id);
            Arc::clone(&opened.backing)
        };
        match backing.get_or_init(|| self.open_backing(fs, ino, &reply)) {
            Some(backing) => {
                telemetry::metrics().fuse_passthrough_opens.inc();
                reply.opened_passthrough(file_handle(id), FopenFlags::FOPEN_NOFLUSH, backing);
            }
            None => reply.opened(file_handle(id), open_flags(file)),
        }
    }

    /// Registers the backing file of an inode with the kernel, if it has one. Errors are not passed
    /// to the reader: ordinary read requests find another replica or report the problem.
    fn open_backing(&self, fs: &dyn Operations, ino: Ino, reply: &ReplyOpen) -> Option<BackingId> {
        let mut backing = None;
        // `lend` calls the closure only if an immutable local file has the same bytes.
        let lent = fs.lend(ino, &mut |file| {
            backing = Some(reply.open_backing(file)?);
            Ok(())
        });
        if let Err(error) = lent {
            self.warned.call_once(|| {
                tracing::warn!(
                    %ino, %error,
                    "reading a file without passthrough, which needs root and a volume on a \
                     non-overlay filesystem with extended attributes; this is logged only once"
                );
            });
            return None;
        }

        backing
    }

    /// Forgets a handle. The last one of an inode also releases its backing file.
    pub fn release(&self, ino: Ino, id: HandleId) {
        if let Entry::Occupied(mut opened) = self.opened.lock().entry(ino) {
            opened.get_mut().handles.remove(&id);
            if opened.get().handles.is_empty() {
                opened.remove();
            }
        }
    }
}
