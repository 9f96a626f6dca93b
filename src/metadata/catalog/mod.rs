//! The tables beside the POSIX tree: contents and their replicas, pins, backends, policies,
//! migration jobs, staged files and volume-wide counters.

pub(super) mod backends;
pub(super) mod clients;
pub(super) mod contents;
pub(super) mod coverage;
pub(super) mod coverage_store;
pub(super) mod fallbacks;
pub(super) mod notes;
pub(super) mod pins;
pub(super) mod policies;
pub(super) mod policy_set;
pub(super) mod references;
pub(super) mod staged;
pub(super) mod stats;
pub(super) mod volume_facts;
