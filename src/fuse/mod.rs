//! The kernel's requests, turned into `vfs` calls; mount and unmount.
//!
//! No logic: each operation decodes, calls one method, encodes. Several threads
//! read requests at once and never wait for a backend: what has to (close, fsync,
//! a CID, a block that is not here) goes on without a thread, and ends with EINTR
//! when its caller is signalled (decision 0005).

mod busy_poll;
mod caller;
mod capabilities;
mod decode;
mod filesystem;
mod passthrough;
mod readdirplus;
mod reply;
mod requests;
mod root_mount;
mod session;
mod thread_pool;

pub use self::root_mount::remount;
pub use self::session::{MountError, MountOptions, Session, clear_dead, mount, unmount};
