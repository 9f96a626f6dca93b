//! Mounting and unmounting, from the command line and through mount(8).

pub(super) mod allocator;
mod choice;
pub(super) mod command;
pub(super) mod helper;
mod options;
mod sharing;
mod supervision;
pub(super) mod unit;
pub(super) mod unmount;
pub(super) mod warnings;
