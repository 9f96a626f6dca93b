//! What programs ask for. Each route is in the document of the API (`/api/openapi.json`), as
//! there is no other way to add one.

mod backends;
mod car;
mod events;
pub(super) mod files;
mod health;
mod history;
mod jobs;
mod nodes;
mod operations;
mod pins;
mod policies;
mod psa;
mod replication;
pub(super) mod router;
mod settings;
mod sql;
pub(super) mod types;

pub(super) use self::router::{document, no_such_method, router};
