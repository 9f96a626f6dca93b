//! What the answers to commands mean: the types of the document that describes the API, and
//! of the dashboard's pages.
//!
//! A route sends what the command answered, as `cairn --json` prints it, and nothing is made a
//! second time; `the_api_answers_as_the_command_line_does` compares each with its type here.

mod events;
mod files;
mod history;
mod info;
mod pins;
mod policies;
mod safety;
mod status;

pub use self::events::{Event, EventsPage};
pub use self::files::{Entry, Found, Tree};
pub use self::history::{History, Series};
pub use self::info::{Info, InfoCopy};
pub use self::pins::{Copy, Paused, Pin, PinsOf, PinsPage, QueuePage, QueueRow, QueuedPin, Work};
pub use self::policies::{
    ExplainedContent, ExplainedCost, ExplainedPlace, ExplainedWait, Explanation, NamedPolicy, Part,
    Policies, Rule, Step,
};
pub use self::safety::{
    BackendCoverage, Backlog, Condition, ConditionKind, ConflictSummary, Safety, StatusReport,
    UnreplicatedChanges,
};
pub use self::status::{
    Alarm, Backend, CacheUse, Capacity, Checkpoint, Health, Memory, MemoryPart, Month, Move,
    PinCounts, QueueCounts, Status, VolumeState,
};
