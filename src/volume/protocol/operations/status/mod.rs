//! Operations that report the volume's state and history.

pub mod cluster;
pub mod events;
pub mod history;
pub mod report;
pub mod safety;
pub mod scrub;
pub mod sql;
pub mod volume;
