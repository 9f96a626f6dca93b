//! The FUSE adapter: mounts and unmounts a volume, and translates kernel requests into `vfs` calls.
//!
//! This layer has no filesystem logic: each handler decodes a request, calls one method and encodes
//! the reply. Several threads read requests concurrently, and none blocks on a backend. A request
//! that must wait (for a close, an fsync, the hashing of a file or a download) continues without a
//! thread, and fails with `EINTR` if its caller is signalled.
//! See `src/docs/design/interfaces.md`.

mod busy_poll;
mod capabilities;
mod decode;
mod filesystem;
mod ioctl;
mod listing;
mod locks;
mod owners;
mod pages;
mod passthrough;
mod readdirplus;
mod rehearsal;
mod reply;
mod requests;
mod restrictions;
mod root_mount;
mod session;
mod stuck;
mod thread_pool;

pub use self::owners::map::{FileOwner, OwnerMap};
pub use self::rehearsal::rehearse_mount;
pub use self::reply::{file_type, send_xattr};
pub use self::restrictions::{restrictions_of, with_restrictions};
pub use self::root_mount::remount;
pub use self::session::{MountError, MountOptions, Session, clear_dead, mount, unmount};
pub use self::session::{check_prerequisites, check_support, mount_active};
