//! Creates, opens, recovers and closes a volume, and runs its background workers.

mod backend;
mod close;
pub(crate) mod conflicts;
pub(crate) mod create;
pub(crate) mod file_names;
pub(crate) mod folder_check;
pub(crate) mod handle;
pub(crate) mod identity;
pub(crate) mod lookup;
pub(crate) mod open;
pub(crate) mod options;
pub(crate) mod rebuild;
pub(crate) mod recovery;
pub(crate) mod safety;
mod saved_settings;
pub(crate) mod settings;
pub(crate) mod spool;
pub(crate) mod startup;
pub(crate) mod workers;
