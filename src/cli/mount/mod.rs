//! Mounting and unmounting, from the command line and through mount(8).

pub(super) mod allocator;
mod choice;
pub(super) mod command;
pub(super) mod helper;
mod options;
mod sharing;
pub(super) mod unmount;
mod warnings;
