//! Rebuilds a volume's metadata from the checkpoints on its backends.
//!
//! `survey` reads the newest manifests of every backend, and `load` loads the best one.
//! `availability` and `block_check` then compare its replica records with what the backends really
//! have. `rollback` gives an earlier content to each file whose data never reached a backend, or
//! `pending` defers that while a backend is unreachable. `loss_list` records the affected files.
//! `lost` has the rule for the contents that remain referenced although they exist nowhere.

pub(super) mod availability;
pub(super) mod block_check;
pub(super) mod hidden;
pub(super) mod load;
pub(super) mod loss_list;
pub(super) mod lost;
pub(super) mod pending;
pub(super) mod rollback;
pub(super) mod survey;
