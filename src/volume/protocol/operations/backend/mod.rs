//! Operations on backends and the replicas that they hold.

pub mod heal;
pub mod keys;
pub mod membership;
pub mod migration;
