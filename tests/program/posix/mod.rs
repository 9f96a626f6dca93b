//! Tests of a mount's POSIX behaviour, through the kernel.

mod access_times;
mod acl;
mod attributes;
mod edge_cases;
mod files;
mod flags;
mod inode_lifetime;
pub mod kernel;
mod large_directories;
mod names;
mod semantics;
mod sparse;
mod system_calls;
