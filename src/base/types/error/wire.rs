//! The JSON form of an [`Error`], on the control socket and between the nodes of a cluster.

use serde::{Deserialize, Serialize};

use super::{Error, ErrorCode, PathError};

#[derive(Serialize, Deserialize)]
pub(super) struct WireError {
    code: ErrorCode,
    /// The whole text, with the hint.
    message: String,
    /// The name of a [`PathError`]. A receiver ignores one that it does not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    condition: Option<String>,
}

impl From<Error> for WireError {
    fn from(error: Error) -> Self {
        let condition = error.condition.map(|condition| condition.as_str().to_owned());
        Self { code: error.code, message: error.to_string(), condition }
    }
}

impl From<WireError> for Error {
    fn from(wire: WireError) -> Self {
        let name = wire.condition.as_deref();
        let condition = PathError::ALL.into_iter().find(|known| Some(known.as_str()) == name);
        Self { condition, ..Self::new(wire.code, wire.message) }
    }
}
