//! Operating system resources: file descriptor limits, disk space, users and atomic file
//! replacement.

pub(super) mod atomic_replace;
pub(super) mod descriptors;
pub(super) mod disk_space;
pub(super) mod user;
