//! Calls on files that may not exist.

use std::io;

/// Turns "no such file" into `None`. Every other error stays one.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
