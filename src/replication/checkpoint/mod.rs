//! Replicates the metadata: checkpoints, their manifests and sealed event files.
//!
//! The `checkpointer` writes checkpoints and uploads them, and `remote_check` makes sure that the
//! backends still have them.

pub(super) mod checkpointer;
mod delta_merge;
pub(super) mod event_files;
pub(super) mod local_manifests;
mod remote_check;
pub(super) mod transfer;
