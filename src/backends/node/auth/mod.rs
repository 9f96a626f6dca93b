//! Authentication for the HTTP servers. The API uses `credentials` too, with its own roles.

pub mod credentials;
pub(super) mod middleware;
pub(super) mod role;
pub(super) mod socket_owner;
pub(super) mod tokens;
