//! What all layers of Cairn share. It names volumes and backends, but never opens one.
//!
//! - [`types`] has the values that all layers pass around, such as [`Cid`](types::Cid) and
//!   [`Block`](types::Block), and the general [`Error`](types::error::Error).
//! - [`runtime`] has the [`Bridge`](runtime::Bridge) between threads and async code, background
//!   workers, the [`Clock`](runtime::Clock) and the calls to the operating system.
//! - [`telemetry`] has the logs and the metrics.
//! - [`content`] converts between bytes and DAGs.
//!
//! # Invariants
//!
//! - Input is validated when it becomes one of the `types`, so later code can rely on it.
//! - A file's CID equals that of `ipfs add` under the same profile.
//! - No lock is held across a call to the `Bridge`.
//! - All of Cairn's `unsafe` code is in this crate.

pub mod content;
pub mod runtime;
pub mod telemetry;
pub mod types;
