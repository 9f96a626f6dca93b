//! Mark-and-sweep garbage collection on backends.
//!
//! A pass over one backend has these steps:
//!
//! 1. Start tracking the blocks that are uploaded or queried ([`Tracker`]), and wait for metadata
//!    uploads in flight.
//! 2. Mark the live blocks: referenced pins (except released replicas that can be deleted), work in
//!    progress, the earlier file versions that are retained there, and everything reachable from
//!    this volume's names on the backend. An unreadable DAG node aborts the pass, unless every
//!    location has answered that it lacks the node (`recovery::lost`).
//! 3. Publish a checkpoint that references no dead block.
//! 4. Delete released replicas, confirming the remaining replicas before each batch. Blocks shared
//!    with an unreferenced pin that still records a replica on the backend are spared.
//! 5. List all blocks; an error aborts the pass. Condemn the unmarked ones, and delete those
//!    condemned at least one grace period ago. Parents are deleted before their children, in
//!    batches. Each batch requires that this session still owns the backend and no other volume
//!    uses it.
//!
//! A pin that becomes referenced again during a pass is safe: before its root is deleted, the
//! transaction that removes its replica record rechecks the pin.

mod collector;
mod condemned;
mod live_blocks;
mod maintain;
mod mark;
mod nodes;
mod old_names;
mod reencrypt;
mod sweep;
pub(super) mod tracker;

pub use self::mark::Mark;

pub use self::collector::CollectSetting;
pub use self::collector::{BackendCollector, CollectMode, Collected};
