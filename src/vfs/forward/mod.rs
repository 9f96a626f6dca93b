//! Writing on every node of a cluster. See `src/docs/design/clusters.md`.
//!
//! A node's `mount` turns each kernel request into a `call`, which its `client` sends over the
//! current `link`. The leader's `host` has a `session` for each node, its own included, which runs
//! the calls and owns that node's handles. A session lasts as long as its connection, the leader's
//! term and the node's lease. The next one can `resume` it.

mod call;
mod client;
mod connection;
mod executor;
mod files;
mod frame;
mod held_locks;
mod host;
mod link;
mod lock_table;
mod locking;
mod mappings;
mod mount;
mod pages;
mod read_windows;
mod resume;
mod serve;
mod session;
mod task;
#[cfg(test)]
mod tests;
mod xattr_presence;

pub(crate) use self::connection::Connection;
#[cfg(any(test, fuzzing))]
pub use self::frame::fuzz_forwarding;
pub(crate) use self::frame::{OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION};
pub(crate) use self::host::Host;
pub(crate) use self::link::Link;
pub(crate) use self::lock_table::{Lock, LockMode};
pub(crate) use self::mount::ForwardingVfs;
pub(crate) use self::resume::term::Leadership;
pub(crate) use self::serve::serve;
pub(crate) use self::session::{Applicant, Session};
