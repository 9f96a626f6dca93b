//! Keeps replicas of file data and metadata on the backends.
//!
//! A durable queue records which contents lack replicas. A content's row in that queue is written
//! in the same transaction as its root. [`Replicator`] is the entry point.
//!
//! - `policy` states which replicas are wanted.
//! - `machine` tracks backend health, compares desired and actual replicas, and orders the work by
//!   risk. It performs no I/O.
//! - `send` uploads blocks, children before their parents, through one queue per backend.
//! - `scrub` verifies replicas, and `gc` deletes the blocks that are no longer needed.
//! - `fetch` reads a block from any good replica, and `cache` evicts blocks from the local store.
//! - `checkpoint` replicates the metadata, and `journal` the small changes since a checkpoint.
//! - `ownership` ensures that only one mount writes to the backends.
//! - `recovery` rebuilds a lost volume from its backends.
//!
//! A crash repeats work and never loses it. A slow or unreachable backend delays neither another
//! backend nor a read that another can serve. `src/docs/internals/replication.md` describes the
//! ordering and the guarantees.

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
pub(crate) mod voting;

pub use self::adopt::{Adopted, BlockSource, block_of_folder};
pub(crate) use self::alerts::alarms::WHOLE_POINT_ALARM;
pub use self::alerts::alarms::{Alarm, AlarmKind, Fire, Notice, RateLimit};
pub use self::alerts::events::Events;
pub(crate) use self::alerts::events::{MASS_CHANGE, without_alarm_kind};
pub(crate) use self::alerts::outage::{OutageContext, cause_and_hint, rough};
pub(crate) use self::backend::catch_up::CatchUp;
pub(crate) use self::backend::ejection::Ejection;
pub use self::backend::local::LocalBackend;
pub use self::backend::registry::Registry;
pub(crate) use self::backend::registry::{WaitProgress, alias_error};
pub use self::backend::status::{BackendState, BackendStatus};
pub use self::cache::evictor::{CacheState, Evicted, Evictor, staged_files};
pub(crate) use self::cache::kept::KeptPaths;
pub use self::checkpoint::checkpointer::{CheckpointStatus, Checkpointer, CheckpointerOptions};
pub(crate) use self::checkpoint::checkpointer::{CheckpointerRuntime, Session};
pub(crate) use self::checkpoint::event_files::load_checkpoint_events;
pub use self::checkpoint::event_files::{EventFiles, recover_events, repair_event_file};
pub(crate) use self::checkpoint::local_manifests::newest_loadable;
pub(crate) use self::checkpoint::transfer::is_damage;
pub use self::error::ReplicationError;
pub use self::fetch::fetcher::Wanted;
pub use self::fetch::replica_locations::ReplicaLocations;
pub(crate) use self::follow::follower::{Follower, Poll, Scope, TreeReader};
pub(crate) use self::follow::patched::{PatchedFile, PatchedFiles};
pub(crate) use self::follow::peers::{Peers, Watermark, WorkerCopies};
pub(crate) use self::follow::preserve::{preserve, relation_to_backends};
pub(crate) use self::gc::CollectSetting;
pub use self::gc::{BackendCollector, CollectMode, Collected, Mark};
pub(crate) use self::history::{
    BackendList, BackendNote, Conflict, Conflicts, Head, LocalHistory, Relation, Tombstone,
    Version, VolumeSummary,
};
pub(crate) use self::history_data::evacuation::{Evacuation, VersionTally};
pub(crate) use self::history_data::held::HeldCopies;
pub(crate) use self::history_data::retention::Retention;
pub(crate) use self::history_data::sole_copies::SoleCopies;
pub(crate) use self::history_data::whole::WholePoints;
#[cfg(any(test, fuzzing))]
pub use self::journal::fuzz::fuzz_journal;
pub(crate) use self::journal::patches::{PATCH_FILE, SavedPatches};
pub(crate) use self::journal::quorum::Quorum;
pub(crate) use self::journal::record::Edit;
pub(crate) use self::journal::writer::{Journal, Receipt};
pub use self::options::ReplicatorOptions;
pub(crate) use self::ownership::{Description, Host, OwnerRecord, Ownership};
pub use self::policy::assign::Assignment;
pub(crate) use self::policy::backends::single_file_refusal;
pub use self::policy::book::{
    Definition, PolicyBook, Resolved, TooManyPolicies, check_definition, check_name, expression,
};
pub(crate) use self::policy::syntax::canonical_rule;
pub use self::policy::syntax::split_rule;
pub use self::policy::{
    Domain, InvalidPolicy, Level, OnDegraded, Policy, Strategy, TierClock, TierRule, WaitOn,
    WriteResult,
};
pub(crate) use self::recovery::availability::{Unreadable, list_not_downloaded, unreadable};
pub(crate) use self::recovery::block_check::BlockCheck;
pub use self::recovery::load::{RecoverSource, Recovered, recover};
pub(crate) use self::recovery::load::{
    choose_volume, load_head, load_newest, newest_local_head, volumes_on_backend,
};
pub(crate) use self::recovery::loss_list::{Loss, LossList};
pub(crate) use self::recovery::pending::PendingRollback;
pub(crate) use self::recovery::rollback::{
    ContentName, RolledBack, is_unpinned, may_be_acknowledged, names_of_contents, remove_unsent,
    restore_fallback, unseal,
};
pub use self::recovery::rollback::{NamedFiles, Unsent};
pub(crate) use self::recovery::survey::{
    Reading, Survey, Surveyed, Takeover, read_newest_manifest,
};
pub use self::replicator::{Progress, Replicator};
pub(crate) use self::report::copy_states::CopyStates;
pub use self::report::explain::{ExplainedLocation, ExplainedWait, Explanation};
pub use self::report::pin_sort::PinSort;
pub use self::report::pins::{
    CopyStatus, PinFilter, PinQuery, ShownCopy, ShownPin, ShownPins, ShownRow,
};
pub use self::report::queue::{ShownItem, ShownQueue, ShownWork};
pub use self::report::status::ReplicationStatus;
pub(crate) use self::scrub::suspects::Damage;

#[cfg(test)]
mod tests;
