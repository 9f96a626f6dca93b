//! Backend middleware: retries, timeouts, rate limits, metrics and fault injection.
//!
//! [`Wrapped`] forwards every backend method, so a wrapper only implements [`Around`]. The standard
//! order, outermost first, is metrics, retry, limit, credential check, timeout.

mod around;
mod credentials;
mod download_limit;
mod express;
mod fault;
mod journal;
mod limit;
mod metered;
mod pack_layout;
mod read_only;
mod reserve;
mod retry;
mod second_copies;
mod spending;
mod standard;
mod timeout;

pub use self::around::{Around, Attempt, Wrapped};
pub(crate) use self::credentials::discard_damaged;
pub(crate) use self::express::Express;
pub use self::fault::{Fault, FaultPlan};
pub use self::limit::Limit;
pub use self::metered::{Metered, OperationStats};
pub use self::read_only::ReadOnly;
pub(crate) use self::reserve::Reserve;
pub use self::retry::Retry;
pub use self::spending::{Meter, Spending};
pub(crate) use self::standard::for_spec;
pub use self::standard::standard;
pub use self::timeout::Timeout;
pub use super::operation::Operation;
pub(crate) use super::pacing::{VariableRate, is_express};
