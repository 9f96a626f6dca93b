//! Operations that report the volume's state and history.

pub(crate) mod cluster;
pub(crate) mod events;
pub(crate) mod history;
pub(crate) mod report;
pub(crate) mod safety;
pub(crate) mod sql;
pub(crate) mod volume;
