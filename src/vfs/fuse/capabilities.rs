//! The features and limits that are negotiated with the kernel at INIT.

use fuser::{InitFlags, KernelConfig};

/// Maximum size of a write request, in bytes.
const MAX_WRITE: u32 = 1 << 20;
/// Maximum number of background requests in flight. A readahead request counts as one, even while
/// it waits for a backend. At the limit, the kernel blocks reads of local files too. A sequential
/// reader uses about a dozen.
///
/// For an ordinary user the kernel caps this at `max_user_bgreq`.
const MAX_BACKGROUND: u16 = 4096;

/// The features that every mount requests. These others are left off on purpose:
///
/// The writeback cache would hide the time of a write, and a full disk, from the writer.
///
/// With `O_TRUNC` in `open`, the kernel would truncate before it finds that the file is being
/// executed, and would leave setuid on the file.
///
/// After asynchronous direct I/O, the kernel (6.18, fs/fuse/file.c) keeps stale pages that a reader
/// loaded during the write.
const WANTED: [InitFlags; 7] = [
    // The kernel enforces ACLs. New inodes inherit them here, so the umask is applied here too.
    InitFlags::FUSE_POSIX_ACL,
    InitFlags::FUSE_DONT_MASK,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_CACHE_SYMLINKS,
    InitFlags::FUSE_EXPORT_SUPPORT,
    InitFlags::FUSE_NO_OPENDIR_SUPPORT,
    // Without it, the kernel requests `security.capability` before each write.
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
];

/// The features of a mount that forwards its calls to a cluster's leader, which manages the locks.
const FORWARDING: [InitFlags; 2] = [InitFlags::FUSE_POSIX_LOCKS, InitFlags::FUSE_FLOCK_LOCKS];
/// The features of every other mount. A mount that forwards caches no names of files, so these
/// would save it no lookup.
const NOT_FORWARDING: [InitFlags; 2] =
    [InitFlags::FUSE_DO_READDIRPLUS, InitFlags::FUSE_READDIRPLUS_AUTO];

/// Requests the features and limits for a mount. If other machines change the files (`is_shared`),
/// the kernel is also told to drop the pages of a file whose modification time has changed.
pub(super) fn negotiate(config: &mut KernelConfig, is_shared: bool, forwards: bool) {
    let for_role = if forwards { FORWARDING } else { NOT_FORWARDING };
    let for_sharing = is_shared.then_some(InitFlags::FUSE_AUTO_INVAL_DATA);
    for wanted in WANTED.into_iter().chain(for_role).chain(for_sharing) {
        if config.add_capabilities(wanted).is_err() {
            tracing::debug!(?wanted, "the kernel lacks a capability");
        }
    }

    if let Err(limit) = config.set_max_write(MAX_WRITE) {
        tracing::debug!(limit, "the kernel limits the size of writes");
    }

    if let Err(limit) = config.set_max_readahead(MAX_WRITE) {
        tracing::debug!(limit, "the kernel limits readahead");
    }

    if let Err(limit) = config.set_max_background(MAX_BACKGROUND) {
        tracing::debug!(limit, "the number of background requests is limited");
    }
}
