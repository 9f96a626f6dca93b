//! Pinata as a backend: an account of its Files API v3, which takes archives.
//!
//! Blocks lie there in bundles (`bundle`), each one file of the account: an archive with one
//! root, which keeps the CIDs, where a file would be cut up as Pinata likes. The account's
//! gateway gives them back as files of that directory, as one that is restricted gives only
//! what is below the root of a file. A name is a file that holds nothing but what it points
//! to. A put is done when Pinata says that the archive is the root that it should be, and
//! the gateway gives its label.

mod account;
mod api;
mod error;
mod settings;
mod upload;

pub(crate) use self::account::open;
pub(crate) use self::settings::AUTH_HELP;
pub use self::settings::PinataSettings;
