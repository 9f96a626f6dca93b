//! The order in which this layer takes its locks. Debug builds assert it.

use cairnfs_base::runtime::lock_order::Rank;

/// Held while a directory's names change. Directories share a fixed set of locks, called stripes. A
/// rename takes two, the one with the lower index first.
pub(super) static DIRECTORY_STRIPE: Rank = Rank::first("a directory's stripe");

/// The state of an open or dirty file. Only the committer holds the states of several files, and it
/// locks them in inode order.
pub(super) static FILE_STATE: Rank = DIRECTORY_STRIPE.then("a file's state");

/// The list of the cuts in progress. A *cut* is a view of the tree at one moment. It *captures* a
/// file by preserving its uncommitted data before that changes.
pub(super) static CAPTURE_LIST: Rank = FILE_STATE.then("the list of captures");

/// The files that one cut has captured.
pub(super) static CAPTURED_FILES: Rank = CAPTURE_LIST.then("the files of a capture");
