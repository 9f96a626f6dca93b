//! Writing on every node of a cluster (decision 0056).
//!
//! A node's `mount` turns each kernel request into a `call`, which its `client` sends over the
//! current `link`. The leader's `host` has a `session` for each node, its own included, which runs
//! the calls and owns that node's handles and locks. A session lasts as long as its connection, the
//! leader's term and the node's lease. It is never resumed, so no call can run twice.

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
mod mount;
mod pages;
mod read_windows;
mod serve;
mod session;
mod task;
#[cfg(test)]
mod tests;
mod xattr_presence;

pub(crate) use self::connection::Connection;
pub(crate) use self::frame::PROTOCOL_VERSION;
#[cfg(any(test, fuzzing))]
pub use self::frame::fuzz_forwarding;
pub(crate) use self::host::Host;
pub(crate) use self::link::Link;
pub(crate) use self::lock_table::{Lock, LockMode};
pub(crate) use self::mount::ForwardingVfs;
pub(crate) use self::serve::serve;
pub(crate) use self::session::Session;
