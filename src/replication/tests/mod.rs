//! Tests of the replicator with a real local store, in-memory backends and injected faults. They
//! wait for conditions with a timeout and never sleep for a fixed duration.

mod acknowledge;
mod audits;
mod checkpoints;
mod copies;
mod events;
mod evict;
mod explain;
mod faults;
mod gc;
mod harness;
mod idle;
mod pins;
mod planner;
mod policy;
mod policy_book;
mod reads;
mod recovery;
mod sources;
mod streaming;
