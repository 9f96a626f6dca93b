//! Rebuilds a volume's metadata from the checkpoints on its backends.

pub(super) mod availability;
pub(super) mod block_check;
pub(super) mod load;
pub(super) mod loss_list;
pub(super) mod pending;
pub(super) mod rollback;
pub(super) mod survey;
