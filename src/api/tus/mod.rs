//! Resumable uploads with the tus protocol.

pub(super) mod routes;
pub(super) mod store;
