//! One history of a volume: its restore points, its snapshots, the trash and its backups.
//!
//! These are stored apart, because they survive different failures, and are united here where they
//! are read. A [`State`](state::State) describes any of them, and a [`Timeline`](open::Timeline)
//! lists and opens the states. [`trail`] follows a path through them, and [`select`] resolves what
//! the user has typed to one version of it. The other modules are the commands that read the
//! history. The one that writes it back is [`crate::restore`].

pub(crate) mod browse;
pub(crate) mod deleted;
pub(crate) mod diff;
pub(crate) mod find;
mod last_state;
pub(crate) mod open;
pub(crate) mod select;
pub(crate) mod sources;
pub(crate) mod state;
mod targets;
pub(crate) mod trail;
pub(crate) mod versions;
