//! The version of this build.

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The abbreviated Git commit of the source, or `unknown`. `scripts/build.rs` finds it.
pub(crate) const COMMIT: &str = env!("CAIRN_COMMIT");

/// The version as people see it, such as `0.2.0 (1a2b3c4d)`.
pub(crate) const VERSION_AND_COMMIT: &str =
    concat!(env!("CARGO_PKG_VERSION"), " (", env!("CAIRN_COMMIT"), ")");
