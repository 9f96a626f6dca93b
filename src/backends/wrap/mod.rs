//! Backend middleware: retries, timeouts, rate limits, metrics and fault injection.
//!
//! [`Wrapped`] forwards every backend method, so a wrapper only implements [`Around`]. The standard
//! order, outermost first, is metrics, retry, limit, credential check, timeout.

pub(crate) mod around;
mod credentials;
mod download_limit;
mod express;
#[cfg(any(test, feature = "testing"))]
mod fault;
mod journal;
mod limit;
mod metered;
mod pack_layout;
mod read_only;
mod reserve;
pub(crate) mod retry;
mod second_copies;
mod spending;
mod standard;
mod timeout;

pub use self::around::{Around, Attempt, Wrapped};
pub use self::credentials::discard_damaged;
pub use self::express::Express;
#[cfg(any(test, feature = "testing"))]
pub use self::fault::{Fault, FaultPlan};
pub use self::limit::Limit;
pub use self::metered::{Metered, OperationStats};
pub use self::read_only::ReadOnly;
pub use self::reserve::Reserve;
pub use self::retry::Retry;
pub use self::spending::{Meter, Spending};
pub use self::standard::for_spec;
pub use self::standard::standard;
pub use self::timeout::Timeout;
pub use super::operation::Operation;
pub use super::pacing::{VariableRate, is_express};
