//! Who may ask over HTTP, and for what: tokens for programs, sessions for browsers.
//!
//! Each secret has 256 random bits and is known here by its SHA-256 alone, which is compared
//! in constant time. Tokens are in `tokens.json` of the volume (mode 0600) and outlast the
//! daemon. A session ends after [`authenticator::SESSION`], with the token that began it, and with the daemon.

pub(super) mod authenticator;
mod caller;
pub(super) mod middleware;
pub(super) mod rate_limit;
mod sessions;
mod tokens;
pub(super) mod user_tokens;

pub use self::authenticator::{Auth, SIGN_IN};
pub use self::caller::Caller;
pub use self::tokens::Token;
pub use crate::protocol::auth::{Access, Role};
pub use crate::protocol::released::tokens::TokenCommand;
