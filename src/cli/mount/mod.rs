//! Mounting and unmounting, from the command line and through mount(8).

pub(super) mod allocator;
pub(super) mod command;
pub(super) mod helper;
mod options;
mod sharing;
