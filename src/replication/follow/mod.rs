//! Keeps a read-only tree up to date with another machine's writes. See
//! `src/docs/design/clusters.md`.
//!
//! The `follower` polls each backend for new manifests and journal records (`poll`). It keeps the
//! checkpoint's files (`mirror`) and the records (`spool`) in the volume folder, and applies their
//! rows in one transaction. File data that is still only in the journal is read through `patched`.
//!
//! `promote` turns a follower's tree into a writer's, and `preserve` saves a former writer's
//! unreplicated changes before it follows. `peers` is what replication needs from a cluster.

pub(super) mod follower;
mod mirror;
pub(super) mod patched;
pub(super) mod peers;
mod poll;
pub(super) mod preserve;
mod promote;
mod spool;
