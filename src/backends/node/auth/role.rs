//! Checks that the role of a caller is sufficient for a route.

use crate::node::error::HttpError;
use crate::peer::wire::Role;
use crate::{BackendError, ErrorKind};

/// Returns `Denied` unless `role` is at least `required`.
pub(crate) fn require_role(role: Role, required: Role) -> Result<(), HttpError> {
    if role >= required {
        return Ok(());
    }
    let message = format!(
        "the token has the {} role; this request needs {}",
        role.as_str(),
        required.as_str()
    );
    Err(BackendError::new(ErrorKind::Denied, message).into())
}
