//! The volume's metadata: inodes, directory entries, xattrs, content records with their replicas,
//! the replication queue, and their Parquet checkpoints. Other layers handle file data and place
//! the replicas.
//!
//! - [`Engine`] is an ordered key-value store with snapshots and atomic, optimistic transactions.
//!   [`EmbeddedEngine`] implements it on disk, and [`Database`] runs the transactions.
//! - [`Namespace`] is the entry point, and implements the POSIX rules on top of any engine. Its
//!   operations are in `namespace` (the POSIX tree) and `catalog` (contents, pins, backends,
//!   policies).
//! - [`RestorePoints`] keeps the tree's earlier states.
//! - [`checkpoint`], [`EventLog`] and [`History`] write Parquet files, and [`tabular`] writes
//!   tables for other programs.
//! - `journal` tracks the changes that are sent to the backends between checkpoints.
//!
//! # Invariants
//!
//! - Commits are not synced individually; [`Engine::persist`] makes all of them durable.
//! - After a crash the engine holds a prefix of the commits that includes everything persisted.
//! - Every change marks its row dirty in the same transaction, so that the next checkpoint includes
//!   it.

mod catalog;
pub mod checkpoint;
mod database;
mod engine;
mod error;
mod events;
mod format;
mod history;
mod ignored;
mod journal;
pub mod keys;
mod methods;
mod namespace;
mod open;
mod records;
mod restore_points;
pub mod tabular;
#[cfg(test)]
mod tests;

pub use self::catalog::clients::{
    ClientId, ClientRecord, ClientRows, Intent, PendingReceipt, Receipt, WriteMark,
};
pub use self::catalog::contents::Catalog;
pub use self::catalog::coverage::Holders;
pub use self::catalog::fallbacks::Fallbacks;
pub use self::catalog::notes::Note;
#[cfg(test)]
pub(crate) use self::catalog::notes::NoteRecord;
pub use self::catalog::pins::{PinOrder, PinPage, PinRow, Risk};
pub use self::catalog::policies::PolicyRows;
pub use self::catalog::policy_set::{KeepStrictest, merge_policies};
pub use self::catalog::references::ContentCommit;
pub use self::catalog::staged::StagedRows;
pub use self::catalog::stats::Stats;
pub use self::catalog::volume_facts::{Departure, PlacementFacts, Succession, VolumeFacts};
pub use self::checkpoint::change::Change;
pub use self::checkpoint::dirty_marks::MarkToken;
pub use self::database::Database;
pub use self::engine::embedded::EmbeddedEngine;
#[cfg(any(test, fuzzing))]
pub use self::engine::embedded::fuzz_log;
pub use self::engine::embedded::redo::{Redone, redo_log};
#[cfg(any(test, feature = "testing"))]
pub use self::engine::failing::{FailingEngine, Fails};
#[cfg(any(test, feature = "testing"))]
pub use self::engine::memory::{MemoryEngine, MemoryState};
pub use self::engine::traits::{Commit, Engine, Reader, Transaction, transact};
pub use self::error::MetadataError;
pub use self::events::record::EventRecord;
pub use self::events::{
    EventFile, EventKind, EventLog, EventPage, EventQuery, NumberedEvent, Retention, Severity,
    check_event_file, check_events_of,
};
pub use self::history::{History, HistoryQuery, HistorySeries, Metric, Unit};
pub use self::ignored::patterns::{InvalidPattern, Patterns};
pub use self::ignored::rows::{Candidate, IgnoreRows, IgnoredTop};
pub use self::ignored::rules::{IgnoreRule, RuleSet};
pub use self::ignored::survey::{FileTally, Selection};
pub use self::ignored::walks::IgnoreWalk;
pub use self::journal::capture::RecordSource;
pub use self::journal::chain::Chain;
pub use self::journal::chains::{Chains, StagedChain};
pub use self::journal::tracker::JournalCover;
pub use self::namespace::checks::Checks;
pub use self::namespace::directory::DirectoryPage;
pub use self::namespace::directory::Tree;
pub use self::namespace::entries::Entries;
pub use self::namespace::entries::{Created, NewNode, Removed};
pub use self::namespace::entry_name::EntryName;
pub use self::namespace::flags::InodeFlags;
pub use self::namespace::fsck::problem::Problem;
pub use self::namespace::inodes::InodeEditor;
pub use self::namespace::inodes::SetAttributes;
pub use self::namespace::limits::SNAPSHOTS_FOLDER;
pub use self::namespace::origin::{DIRECTORY_PROFILE, EntriesDigest, Origin};
pub use self::namespace::path_finder::PathFinder;
pub use self::namespace::permissions::{Principal, TreeCheck};
pub use self::namespace::quota::manage::QuotaManager;
#[cfg(test)]
pub(crate) use self::namespace::quota::records::{OrphanRecord, UsageRecord};
pub use self::namespace::quota::records::{QuotaLimits, QuotaUsage};
pub use self::namespace::quota::usage::QuotaMeter;
pub use self::namespace::rename::RenameMode;
pub use self::namespace::rename::{PolicyEffects, Renamer};
pub use self::namespace::rule_transfer::{Predecessor, RuleTransfer, TrashNote};
pub use self::namespace::snapshots::SnapshotNote;
pub use self::namespace::snapshots::SnapshotTrees;
pub use self::namespace::tree_copy::Restoration;
pub use self::namespace::tree_copy::TreeCounts;
pub use self::namespace::view::TreeView;
pub use self::namespace::xattrs::{XattrEditor, XattrFlags};
pub use self::open::Namespace;
pub use self::records::{
    BackendRecord, ContentRecord, CopyRecord, CopyState, DentryRecord, InodeRecord, MoveKind,
    MoveRecord, PinState, PolicyRecord, QueueRecord, StagedRecord, TryRecord, VerifyMethod,
};
pub use self::restore_points::browse::Views;
pub use self::restore_points::browsing::RESTORE_POINTS_FOLDER;
pub use self::restore_points::census::FileCounts;
pub use self::restore_points::changes::Changes;
pub use self::restore_points::deltas::{DeltaRows, MAX_DELTA_CHAIN, VersionDelta};
pub use self::restore_points::history_only::{ContentKeeper, HistoryContent, HistoryContents};
pub use self::restore_points::manage::RestorePoints;
pub use self::restore_points::needed::Need;
pub use self::restore_points::records::{AUTOMATIC, PointKind, Points, RestorePoint, WholeMark};
pub use self::restore_points::sequence::Sequences;
pub use self::restore_points::sources::{Availability, Sources};
