//! The command line: parsing, and what each verb prints.
//!
//! Verbs about a mounted path or a running volume go through its control
//! socket; on a volume that nobody holds they open it themselves. Exit codes: 0
//! done, 1 failed, 2 wrong use, 3 not found, 4 degraded (fewer copies than asked
//! for), 5 busy, 6 damage.

mod args;
mod backend;
mod car;
mod cid;
mod client;
mod entry;
mod exit;
mod generate;
mod http;
mod mount;
mod output;
mod pins;
mod policy;
mod publish;
mod queue;
mod quota;
mod serve;
mod snapshot;
mod sql;
mod status;
mod sync;
mod verbs;
mod volume;

pub use self::entry::main;
