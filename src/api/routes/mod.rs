//! The routes of the HTTP API. Registering a route also adds it to `/api/openapi.json`, so the
//! document is always complete.

mod backends;
mod car;
mod events;
pub(super) mod files;
mod health;
mod history;
mod ipfs_kit;
mod jobs;
mod maintenance;
mod nodes;
mod operations;
mod pins;
mod policies;
mod psa;
mod replication;
pub(super) mod router;
mod settings;
mod settings_patch;
mod sql;
pub(super) mod types;

pub(super) use self::router::{document, no_such_method, router};
