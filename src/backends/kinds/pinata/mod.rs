//! Backend for Pinata, accessed through its Files API v3.
//!
//! Blocks are grouped into bundles (`layout::bundle`). A bundle is uploaded as one single-root CAR
//! archive, which preserves the CIDs; Pinata would chunk a plain file in its own way. Blocks are
//! read through the account's gateway as entries of the bundle's root directory, because a
//! restricted gateway only serves paths under a file's root. A name is stored as a small file of
//! its own.
//!
//! A put completes once Pinata reports the expected root CID and the gateway serves the bundle's
//! label.

mod account;
mod api;
pub(crate) mod descriptor;
mod error;
mod open;
mod settings;
mod upload;
