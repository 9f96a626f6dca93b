//! Operations on replication policies.

pub(crate) mod explain;
pub mod ignore;
pub(crate) mod preview;
pub(crate) mod rule_change;
pub(crate) mod rules;
pub(crate) mod single_files;
