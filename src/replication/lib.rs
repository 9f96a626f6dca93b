//! Keeps replicas of file data and metadata on the backends.
//!
//! [`Replicator`] is the entry point. It works through a durable queue of the contents that lack
//! replicas. `src/docs/design/replication.md` describes the ordering and the guarantees.
//!
//! - [`Policy`] states which replicas are wanted, and [`Registry`] holds the open backends.
//! - [`machine`] tracks backend health, compares desired and actual replicas, and orders the work
//!   by risk. It performs no I/O.
//! - `send` uploads blocks through one queue per backend, and `fetch` reads a block from any good
//!   replica.
//! - `scrub` verifies replicas. [`BackendCollector`] deletes the blocks that are no longer needed,
//!   and [`Evictor`] evicts blocks from the local store.
//! - [`Checkpointer`] replicates the metadata, and [`Journal`] the small changes since a
//!   checkpoint. [`Follower`] applies both to a read-only tree on another machine.
//! - [`Ownership`] ensures that only one mount writes to the backends.
//! - [`recover()`] rebuilds the metadata of a lost volume from its backends.
//!
//! # Invariants
//!
//! - A content's row in the queue is written in the same transaction as its root, so a crash
//!   repeats work and never loses it.
//! - Children are uploaded before their parents.
//! - A slow or unreachable backend delays neither another backend nor a read that another can
//!   serve.

mod adopt;
mod alerts;
mod backend;
mod cache;
mod checkpoint;
mod dag_walk;
mod error;
mod fetch;
mod follow;
mod gc;
mod history;
mod history_data;
mod journal;
pub mod loss;
pub mod machine;
mod maintenance;
mod migration;
mod notifier;
mod options;
mod ownership;
mod policy;
mod recovery;
mod replicator;
mod report;
mod scrub;
mod send;
mod shared;
pub mod voting;

pub use self::adopt::{Adopted, BlockSource, block_of_folder};
pub use self::alerts::alarms::WHOLE_POINT_ALARM;
pub use self::alerts::alarms::{Alarm, AlarmKind, Fire, Notice, RateLimit};
pub use self::alerts::events::Events;
pub use self::alerts::events::{MASS_CHANGE, without_alarm_kind};
pub use self::alerts::outage::{OutageContext, cause_and_hint, rough};
pub use self::backend::catch_up::CatchUp;
pub use self::backend::ejection::Ejection;
pub use self::backend::local::LocalBackend;
pub use self::backend::registry::Registry;
pub use self::backend::registry::{WaitProgress, alias_error};
pub use self::backend::status::{BackendState, BackendStatus};
pub use self::cache::evictor::{CacheState, Evicted, Evictor, staged_files};
pub use self::cache::kept::KeptPaths;
pub use self::checkpoint::checkpointer::{CheckpointStatus, Checkpointer, CheckpointerOptions};
pub use self::checkpoint::checkpointer::{CheckpointerRuntime, Session};
pub use self::checkpoint::event_files::load_checkpoint_events;
pub use self::checkpoint::event_files::{EventFiles, recover_events, repair_event_file};
pub use self::checkpoint::local_manifests::newest_loadable;
pub use self::checkpoint::transfer::is_damage;
pub use self::error::ReplicationError;
pub use self::fetch::fetcher::Wanted;
pub use self::fetch::replica_locations::ReplicaLocations;
pub use self::follow::follower::{Follower, Poll, Scope, TreeReader};
pub use self::follow::patched::{PatchedFile, PatchedFiles};
pub use self::follow::peers::{Peers, Watermark, WorkerCopies};
pub use self::follow::preserve::{preserve, relation_to_backends};
pub use self::gc::CollectSetting;
pub use self::gc::{BackendCollector, CollectMode, Collected, Mark};
pub use self::history::{
    BackendList, BackendNote, Conflict, Conflicts, Head, LocalHistory, Relation, Tombstone,
    Version, VolumeSummary,
};
pub use self::history_data::evacuation::{Evacuation, VersionTally};
pub use self::history_data::held::HeldCopies;
pub use self::history_data::offload::{Offloaded, offload_history};
pub use self::history_data::retention::Retention;
pub use self::history_data::sole_copies::SoleCopies;
pub use self::history_data::whole::WholePoints;
#[cfg(any(test, fuzzing))]
pub use self::journal::fuzz::fuzz_journal;
pub use self::journal::patches::{PATCH_FILE, SavedPatches};
pub use self::journal::quorum::Quorum;
pub use self::journal::record::Edit;
pub use self::journal::ticket::{Receipt, Ticket};
pub use self::journal::writer::Journal;
pub use self::options::ReplicatorOptions;
pub use self::ownership::{Description, Host, OwnerRecord, Ownership};
pub use self::policy::assign::Assignment;
pub use self::policy::backends::single_file_refusal;
pub use self::policy::book::{
    Definition, PolicyBook, Resolved, TooManyPolicies, check_definition, check_name, expression,
};
pub use self::policy::syntax::canonical_rule;
pub use self::policy::syntax::split_rule;
pub use self::policy::{
    Domain, InvalidPolicy, Level, OnDegraded, Policy, Strategy, TierClock, TierRule, WaitOn,
    WriteResult,
};
pub use self::recovery::availability::{Unreadable, list_not_downloaded, unreadable};
pub use self::recovery::block_check::BlockCheck;
pub use self::recovery::load::{RecoverSource, Recovered, recover};
pub use self::recovery::load::{
    choose_volume, load_head, load_newest, newest_local_head, volumes_on_backend,
};
pub use self::recovery::loss_list::{Loss, LossList};
pub use self::recovery::pending::PendingRollback;
pub use self::recovery::rollback::{
    ContentName, RolledBack, is_unpinned, may_be_acknowledged, names_of_contents, remove_unsent,
    restore_fallback, unseal,
};
pub use self::recovery::rollback::{NamedFiles, Unsent};
pub use self::recovery::survey::{Reading, Survey, Surveyed, Takeover, read_newest_manifest};
pub use self::replicator::{Progress, Replicator};
pub use self::report::copy_states::CopyStates;
pub use self::report::explain::{ExplainedLocation, ExplainedWait, Explanation};
pub use self::report::pin_sort::PinSort;
pub use self::report::pins::{
    CopyStatus, PinFilter, PinQuery, ShownCopy, ShownPin, ShownPins, ShownRow,
};
pub use self::report::queue::{ShownItem, ShownQueue, ShownWork};
pub use self::report::status::ReplicationStatus;
pub use self::scrub::bulk::BulkVerification;
pub use self::scrub::suspects::Damage;
pub use self::send::ahead::UncommittedContent;

#[cfg(test)]
mod tests;
