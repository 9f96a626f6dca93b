//! Operations on backends: membership, tests, draining, migration and loss simulation.

pub(crate) mod drain;
mod forecast;
pub(crate) mod heal;
pub(crate) mod loss;
pub(crate) mod membership;
pub(crate) mod migration;
pub(crate) mod self_test;
