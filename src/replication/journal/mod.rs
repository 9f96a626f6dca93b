//! The replicated journal: a write-ahead log on the backends, which makes a write durable there
//! before its data has been hashed and uploaded as blocks. See `src/docs/design/writes.md`.
//!
//! Before a write is acknowledged, one `record` is sent to each backend. It holds the metadata rows
//! that changed since the previous record, and the changed bytes of the files that callers wait
//! for. Hashing, block uploads and checkpoints (copies of the metadata) follow in the background,
//! and make the records obsolete.
//!
//! Each backend stores a session's stream of records in `segments`. The `writer` captures records,
//! `streams` queues them per backend, and an `appender` thread stores them. Recovery downloads them
//! with the `reader`, and keeps the file data as `patches` until it is replayed.

mod appender;
#[cfg(any(test, fuzzing))]
pub(super) mod fuzz;
mod gathering;
pub(super) mod patches;
pub(super) mod quorum;
pub(super) mod reader;
pub(super) mod record;
pub(super) mod segments;
pub(super) mod streams;
pub(super) mod ticket;
mod write_times;
pub(super) mod writer;
