//! Wrappers that implement the trait over another backend.
//!
//! Every method is forwarded once, in `Wrapped`; a wrapper is what it does
//! around a call. The usual order, outermost first: metered, retry, limit,
//! credential check, timeout.

mod around;
mod credentials;
mod fault;
mod limit;
mod metered;
mod read_only;
mod retry;
mod spending;
mod standard;
mod timeout;

pub use self::around::{Around, Attempt, Wrapped};
pub use self::fault::{Fault, FaultPlan};
pub use self::limit::Limit;
pub(crate) use self::limit::Rate;
pub use self::metered::{Metered, OperationStats};
pub use self::read_only::ReadOnly;
pub use self::retry::Retry;
pub use self::spending::{Meter, Spending};
pub use self::standard::standard;
pub use self::timeout::Timeout;
pub use super::operation::Operation;
