//! Lets every node of a cluster write, by forwarding its filesystem calls to the one node that
//! leads. See `src/docs/design/clusters.md`.
//!
//! On each node, `mount` turns a kernel request into a `call`, and `client` sends it over the
//! current `link`, which is the route to the leader. On the leader, `host` keeps a `session` for
//! each node, including itself. The session runs that node's calls and owns its file handles.
//!
//! A session ends when its connection closes, the leader loses its role, or the node's membership
//! lease expires. `resume` restores the node's open files, locks and unsynced writes in the next
//! session.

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

pub use self::connection::Connection;
pub use self::frame::PROTOCOL_VERSION;
#[cfg(any(test, fuzzing))]
pub use self::frame::fuzz_forwarding;
pub use self::host::Host;
pub use self::link::Link;
pub(crate) use self::lock_table::{Lock, LockMode};
pub use self::mount::ForwardingVfs;
pub use self::resume::term::Leadership;
pub use self::serve::serve;
pub use self::session::{Applicant, Session};
