//! The volume's event log: event kinds, sealed files and queries.
//!
//! New events are rows in the engine (`Namespace::append_events`) and are checkpointed like other
//! rows. Once they are numerous or a day old, they are sealed into a Parquet file in `events/` and
//! the rows are deleted. Files expire by age and total size. Event numbers only increase.
//!
//! A crash may repeat a seal but loses no event: a file is durable before its rows are deleted, and
//! rows that are already in a file are ignored. The log is only an audit trail; no state is derived
//! from it.

mod file;
pub(super) mod kind;
mod log;
mod query;
pub(super) mod record;
pub(super) mod unsealed;

pub use self::file::{EventFile, check_event_file, check_events_of};
pub use self::kind::{EventKind, Severity};
pub use self::log::{EventLog, Retention};
pub use self::query::{EventPage, EventQuery, NumberedEvent};

#[cfg(test)]
mod tests;
