//! Response types shared by the `OpenAPI` document and the dashboard.
//!
//! Routes forward a command's JSON unchanged, exactly as `cairn --json` prints it. The test
//! `api_matches_cli_output` checks each response against its type here.

pub use crate::protocol::operations::backup::BackupRecord;
pub use crate::protocol::operations::files::{Entry, Found, Tree};
pub use crate::protocol::operations::info::{Info, InfoCopy};
pub use crate::protocol::operations::pins::{
    Copy, Paused, Pin, PinsOf, PinsPage, QueuePage, QueueRow, QueuedPin, Work,
};
pub use crate::protocol::operations::policy::{
    ExplainedContent, ExplainedCost, ExplainedPlace, ExplainedWait, Explanation, NamedPolicy, Part,
    Policies, Rule, Step,
};
pub use crate::protocol::operations::status::events::{Event, EventsPage};
pub use crate::protocol::operations::status::history::{History, Series};
pub use crate::protocol::operations::status::report::{
    Alarm, Backend, CacheUse, Capacity, Checkpoint, Health, Memory, MemoryPart, Month, Move,
    PinCounts, QueueCounts, Status, VolumeState,
};
pub use crate::protocol::operations::status::safety::{
    BackendCoverage, Backlog, Condition, ConditionKind, ConflictSummary, Following, Safety,
    StatusReport, UnreplicatedChanges,
};
