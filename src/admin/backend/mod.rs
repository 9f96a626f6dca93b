//! Operations on backends: membership, encryption, tests, draining, migration and loss simulation.

pub mod drain;
mod eject;
pub mod encryption;
mod forecast;
pub(crate) mod heal;
pub(crate) mod loss;
pub mod membership;
pub(crate) mod migration;
pub(crate) mod other_keys;
mod rotation;
pub mod self_test;
pub(crate) mod shares;
mod succession;
