//! Operations on backends and the replicas that they hold.

pub(crate) mod heal;
pub(crate) mod keys;
pub(crate) mod membership;
pub(crate) mod migration;
