//! HTTP plumbing that the backend kinds share: the client, server addresses, API calls and error
//! mapping.

pub(super) mod address;
pub mod client;
pub(super) mod error;
pub(super) mod lost_requests;
pub(super) mod multipart;
pub(super) mod rejections;
pub(super) mod rpc;
pub(super) mod send_queues;
pub(super) mod trust;
