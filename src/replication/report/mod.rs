//! Read-only views of replication for users: pins, the queue and placement explanations.

pub(super) mod copy_states;
pub(super) mod explain;
pub(super) mod pin_sort;
pub(super) mod pins;
pub(super) mod queue;
mod queue_estimate;
pub(super) mod status;
