//! The order in which this layer takes its locks. Debug builds assert it.

use crate::runtime::lock_order::Rank;

/// Held while a directory's names change. A rename takes two, the one with the lower index first.
pub(super) static DIRECTORY_STRIPE: Rank = Rank::first("a directory's stripe");

/// Only the committer holds the states of several files, and it locks them in inode order.
pub(super) static FILE_STATE: Rank = DIRECTORY_STRIPE.then("a file's state");

/// The list of the cuts that are capturing files.
pub(super) static CAPTURE_LIST: Rank = FILE_STATE.then("the list of captures");

/// The files that one cut has captured.
pub(super) static CAPTURED_FILES: Rank = CAPTURE_LIST.then("the files of a capture");
