//! The verbs that manage backends and the replicas on them.

pub(super) mod command;
pub(super) mod heal;
pub(super) mod loss;
pub(super) mod migrate;
pub(super) mod table;
