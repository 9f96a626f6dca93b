//! The replication core: a deterministic state machine without I/O.
//!
//! The core decides which replica to upload, repair, verify or release next, starting with the
//! contents that are most at risk. Its inputs are a clock, the content and queue records, and
//! reports of successes, failures and completed work.
//!
//! The code that drives the core (the *executor*) owns all threads, sockets and disks, which lets
//! the simulator run the same code through years of failures. The core starts no threads, never
//! sleeps and draws its random numbers from a seed.
//!
//! Start reading at [`Machine`] in `state`. `planning` decides what one content needs, `queue`
//! orders the resulting tasks, and `scheduling` connects both to the metadata. `backend` tracks the
//! health of each backend.
//!
//! # Lock order
//!
//! The locks are fields of [`Machine`].
//!
//! - Other locks may be taken while holding `stepping`, `migrations`, `recording` or `saving`.
//! - `requested`, `queues` and `watched` nest, in that order.
//! - `options` may be read while `sweep` or `verifications` is held.
//! - No lock is taken while holding `ended`, `backend_table`, `random` or `samples`, apart from the
//!   table's own cache.

pub(super) mod backend;
mod deletion;
mod dependents;
mod migration;
mod migration_job;
mod placement_rules;
mod planning;
mod queue;
mod queue_control;
mod recent_audits;
mod scheduling;
mod state;
mod survey;
mod sweep;
mod time;
mod unread;
mod verification;

pub use self::backend::health::{BUCKETS, Health, HealthChange, MAX_PROBES_TO_RECOVER};
pub use self::backend::member::{Facts, Member};
pub use self::backend::monthly_usage::{MonthlyUsage, month_of};
pub use self::backend::read_order::{Holds, Source, order};
pub use self::backend::read_stats::{PenaltyScore, ReadFault, Speed, Trust};
pub use self::backend::shared_disks::SharedDisks;
pub use self::backend::table::BackendAccess;
pub use self::backend::table::BackendTable;
pub use self::deletion::DeletionCheck;
pub use self::migration_job::MoveReport;
pub use self::migration_job::pause_after_count;
pub(crate) use self::planning::acknowledgement::domains_of;
pub use self::planning::acknowledgement::{Decision, Requirement, Waiter};
pub use self::planning::forecast::{Forecast, Step, forecast};
pub use self::planning::job::{Job, Plan};
pub use self::planning::level::LevelProgress;
pub use self::planning::locations::{Candidate, CopyCounts, DomainSet, Locations, Standing};
pub use self::planning::migration_set::{Moves, WINDOW};
pub use self::planning::migration_stage::Stage;
pub use self::planning::migration_stage::plain_reason;
pub use self::planning::outcome::{Outcome, apply};
pub use self::planning::placement::{Choice, Rank, Ranking, Wanted, certain, choose, judge};
pub use self::planning::planner::copy_count;
pub use self::planning::planner::{Content, Dirty, Moment, Verdict, passed_over, plan};
pub(crate) use self::queue::backend_queues::EXPRESS_WORKER;
pub use self::queue::backend_queues::{BackendQueues, Taken, Work};
pub(crate) use self::queue::batching::LONG_DELAY;
pub use self::queue::pace::Pace;
pub use self::queue::rate_limit::Bucket;
pub use self::queue::task::Task;
pub(super) use self::queue_control::CANCELLED;
pub use self::state::{Machine, MachineOptions, Tick};
pub use self::survey::{Stuck, SurveyCounts, VerificationCounts};
pub use self::time::{apart, plus, since};
pub use self::unread::ScrubLag;

#[cfg(test)]
mod tests;
