//! Moves the files of a plain folder into a volume, and back, even if the disk is nearly full.
//!
//! Both directions work on an unmounted volume, in batches. They copy files, make the copies
//! durable, compare them with their sources, and only then free the sources' space. A ledger in the
//! volume directory records each step, so the same command resumes after a crash. Where the ledger
//! cannot tell which of two versions of a name is wanted, both are kept.
//!
//! [`move_in`] implements `cairn adopt`, and [`move_out`] implements `cairn leave`. The other
//! modules are their steps and helpers.

pub mod aside;
mod attributes;
mod contents;
pub mod folder;
mod ledger;
pub mod move_in;
pub mod move_out;
mod original;
mod originals;
mod plain_files;
mod protection;
pub mod readoption;
pub mod renew;
pub mod report;
mod staging;
pub mod survey;
