//! The volume's metadata: inodes, directory entries, xattrs, content records with their replicas,
//! the replication queue, and their Parquet checkpoints.
//!
//! The engine is an ordered key-value store with snapshots and atomic, optimistic transactions.
//! `Namespace` implements the POSIX rules on top of any engine. Commits are not synced
//! individually; [`Engine::persist`] makes all of them durable. After a crash the engine holds a
//! prefix of the commits that includes everything persisted. Every change marks its row dirty in
//! the same transaction, so that the next checkpoint includes it.
//!
//! `engine` is the key-value store, and `database` runs transactions on it. `namespace` (the POSIX
//! tree) and `catalog` (contents, pins, backends, policies) hold the operations, and
//! `restore_points` the tree's earlier states. `checkpoint`, `events` and `history` write Parquet
//! files, and `tabular` writes tables for other programs. `journal` tracks the changes that are
//! sent to the backends between checkpoints.
//!
//! File data, replica placement and caller permissions are handled by other layers.

mod catalog;
pub mod checkpoint;
mod database;
mod engine;
mod error;
mod events;
mod format;
mod history;
mod journal;
pub(crate) mod keys;
mod methods;
mod namespace;
mod open;
mod records;
mod restore_points;
pub(crate) mod tabular;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use self::catalog::clients::{
    ClientId, ClientRecord, ClientRows, Intent, PendingReceipt, Receipt, WriteMark,
};
pub(crate) use self::catalog::contents::Catalog;
pub(crate) use self::catalog::coverage::Holders;
pub(crate) use self::catalog::fallbacks::Fallbacks;
pub(crate) use self::catalog::notes::Note;
#[cfg(test)]
pub(crate) use self::catalog::notes::NoteRecord;
pub use self::catalog::pins::{PinOrder, PinPage, PinRow, Risk};
pub(crate) use self::catalog::policies::PolicyRows;
pub use self::catalog::policy_set::{KeepStrictest, merge_policies};
pub use self::catalog::references::ContentCommit;
pub(crate) use self::catalog::staged::StagedRows;
pub use self::catalog::stats::Stats;
pub(crate) use self::catalog::volume_facts::{Departure, PlacementFacts, Succession, VolumeFacts};
pub use self::checkpoint::change::Change;
pub use self::checkpoint::dirty_marks::MarkToken;
pub(crate) use self::database::Database;
pub use self::engine::embedded::EmbeddedEngine;
#[cfg(any(test, fuzzing))]
pub use self::engine::embedded::fuzz_log;
pub(crate) use self::engine::embedded::redo::{Redone, redo_log};
pub use self::engine::memory::{MemoryEngine, MemoryState};
pub use self::engine::traits::{Commit, Engine, Reader, Transaction, transact};
pub use self::error::MetadataError;
pub use self::events::record::EventRecord;
pub use self::events::{
    EventFile, EventKind, EventLog, EventPage, EventQuery, NumberedEvent, Retention, Severity,
    check_event_file, check_events_of,
};
pub use self::history::{History, HistoryQuery, HistorySeries, Metric, Unit};
pub(crate) use self::journal::capture::RecordSource;
pub(crate) use self::journal::chain::Chain;
pub(crate) use self::journal::chains::{Chains, StagedChain};
pub(crate) use self::journal::tracker::JournalCover;
pub(crate) use self::namespace::checks::Checks;
pub(crate) use self::namespace::compare::{Compared, Comparison, Pair, TreeNode};
pub use self::namespace::directory::DirectoryPage;
pub(crate) use self::namespace::directory::Tree;
pub(crate) use self::namespace::entries::Entries;
pub use self::namespace::entries::{Created, NewNode, Removed};
pub(crate) use self::namespace::flags::InodeFlags;
pub use self::namespace::fsck::problem::Problem;
pub(crate) use self::namespace::inodes::InodeEditor;
pub use self::namespace::inodes::SetAttributes;
pub use self::namespace::limits::SNAPSHOTS_FOLDER;
pub(crate) use self::namespace::origin::{DIRECTORY_PROFILE, EntriesDigest, Origin};
pub(crate) use self::namespace::path_finder::PathFinder;
pub(crate) use self::namespace::permissions::{Principal, TreeCheck};
pub(crate) use self::namespace::quota::manage::QuotaManager;
#[cfg(test)]
pub(crate) use self::namespace::quota::records::{OrphanRecord, UsageRecord};
pub use self::namespace::quota::records::{QuotaLimits, QuotaUsage};
pub(crate) use self::namespace::quota::usage::QuotaMeter;
pub use self::namespace::rename::RenameMode;
pub(crate) use self::namespace::rename::{EntryName, PolicyEffects, Renamer};
pub(crate) use self::namespace::rule_transfer::{Predecessor, RuleTransfer, TrashNote};
pub use self::namespace::snapshots::SnapshotNote;
pub(crate) use self::namespace::snapshots::SnapshotTrees;
pub(crate) use self::namespace::tree_copy::Restoration;
pub use self::namespace::tree_copy::TreeCounts;
pub(crate) use self::namespace::view::TreeView;
pub(crate) use self::namespace::xattrs::{XattrEditor, XattrFlags};
pub use self::open::Namespace;
pub use self::records::{
    BackendRecord, ContentRecord, CopyRecord, CopyState, DentryRecord, InodeRecord, MoveKind,
    MoveRecord, PinState, PolicyRecord, QueueRecord, StagedRecord, TryRecord, VerifyMethod,
};
pub(crate) use self::restore_points::browse::Views;
pub(crate) use self::restore_points::browsing::RESTORE_POINTS_FOLDER;
pub(crate) use self::restore_points::census::FileCounts;
pub(crate) use self::restore_points::deltas::{DeltaRows, MAX_DELTA_CHAIN, VersionDelta};
pub(crate) use self::restore_points::manage::RestorePoints;
pub(crate) use self::restore_points::needed::Need;
pub(crate) use self::restore_points::records::{
    AUTOMATIC, PointKind, Points, RestorePoint, WholeMark,
};
pub(crate) use self::restore_points::sources::{Availability, Sources};
