//! Ignored files: those that have one local copy, and no history.
//!
//! The owner's [rules](rules) select them by name. The result is stored in
//! [`InodeRecord::is_ignored`](crate::InodeRecord::is_ignored), so that every saved state knows which
//! files were ignored at its moment. An inode is ignored if all of its names are, and a name is
//! ignored if a rule matches it or its directory is ignored.
//!
//! An ignored file holds no reference to its content. It counts in
//! [`ContentRecord::ignored_refs`](crate::ContentRecord::ignored_refs) instead, which only the local
//! store heeds. To replication, the content therefore does not exist.

pub(crate) mod classify;
pub(crate) mod filter;
pub(crate) mod patterns;
pub(crate) mod rows;
pub(crate) mod rules;
pub(crate) mod survey;
pub(crate) mod walks;
