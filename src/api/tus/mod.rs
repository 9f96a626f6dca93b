//! Resumable uploads by the tus protocol.

pub(super) mod routes;
pub(super) mod store;
