//! HTTP authentication and authorization: tokens for programs, sessions for browsers.
//!
//! Each secret has 256 random bits. Only its SHA-256 digest is stored, and digests are compared in
//! constant time. Tokens persist in the volume's `tokens.json` (mode 0600). A session ends after
//! [`authenticator::SESSION`], when its token becomes invalid, or when the daemon exits.

pub(super) mod authenticator;
pub(super) mod backup_keys;
mod caller;
pub(super) mod middleware;
pub(super) mod rate_limit;
mod sessions;
pub(super) mod user_tokens;

pub use self::authenticator::{Auth, SIGN_IN};
pub use self::caller::Caller;
pub use cairnfs_volume::protocol::auth::{Access, Role};
pub use cairnfs_volume::settings::tokens::Token;
