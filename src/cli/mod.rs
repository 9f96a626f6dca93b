//! The command-line interface: argument parsing and output for each subcommand.
//!
//! Subcommands reach a running volume through its control socket, and open the volume directly if
//! no process holds it. Exit codes: 0 success, 1 failure, 2 usage error, 3 not found, 4 degraded
//! (fewer copies than required), 5 busy, 6 damaged.

mod adopt;
mod args;
mod backend;
mod backup;
mod cache;
mod car;
mod cid;
mod client;
mod doctor;
mod entry;
mod exit;
mod folders;
mod help;
mod http;
mod key;
mod mount;
mod output;
mod owner;
mod pins;
mod policy;
mod publish;
mod query;
mod queue;
mod quota;
mod restore;
mod schedule;
mod serve;
mod snapshot;
mod status;
mod sync;
mod table;
mod timeline;
mod verbs;
mod volume;

pub use self::entry::main;
