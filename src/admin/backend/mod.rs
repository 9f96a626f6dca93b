//! Operations on backends: membership, encryption, tests, draining, migration and loss simulation.

pub(crate) mod drain;
mod eject;
pub(crate) mod encryption;
mod forecast;
pub(crate) mod heal;
pub(crate) mod loss;
pub(crate) mod membership;
pub(crate) mod migration;
pub(crate) mod other_keys;
mod rotation;
pub(crate) mod self_test;
pub(crate) mod shares;
mod succession;
