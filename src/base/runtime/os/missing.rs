//! Calls on files that may not exist.

use std::io;

/// Maps "no such file" to `Ok(None)`, and passes every other error on.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
