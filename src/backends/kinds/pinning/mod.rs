//! A pinning service as a backend, by the Pinning Service API 1.0.0.
//!
//! A block is pinned through a holder of its own, as at a cluster (decision 0013); names
//! are pins that are called by them. The service fetches what it pins from our Kubo, which
//! has it until then, and a gateway gives it back: never our Kubo, whose word on what the
//! service has would be worth nothing. One that is open has neither files nor threads; a
//! crash leaves requests that a next put follows, and blocks at our Kubo that it lets go.

mod api;
mod backend;
mod error;
mod settings;
mod store;
#[cfg(test)]
mod tests;

pub use self::backend::PinningBackend;
pub use self::settings::PinningSettings;
