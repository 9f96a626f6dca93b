//! Operating system resources: file descriptor limits, the heap, disks and mounts, users, open
//! directories, file attributes, atomic file replacement and the desktop.

pub(super) mod atomic_replace;
pub(super) mod attributes;
pub(super) mod closed_directory;
pub(super) mod descriptors;
pub mod desktop;
pub(super) mod direct_io;
pub(super) mod directory;
pub(super) mod disk_space;
pub(super) mod encryption;
pub(super) mod heap;
pub(super) mod lease;
pub(super) mod medium;
pub(super) mod missing;
pub(super) mod mounts;
pub(super) mod open_files;
pub mod own_mount;
pub(super) mod program;
pub(super) mod user;
pub(super) mod writeback;
