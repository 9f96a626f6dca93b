//! Keeps a secret that was pasted into a URL on the command line out of messages and files.
//!
//! A URL may end up in any argument by mistake, where it would be quoted as an unexpected word or
//! used as a file name. So every argument is examined, before the command line is parsed.

use std::ffi::OsString;

use cairnfs_backends::url_secrets::{hide_user_of, secret_in_argument};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::printable;

/// Fails if one of the `arguments` has a URL with a password or a secret setting.
pub(in crate::cli) fn refuse_secrets(arguments: &[OsString]) -> Result<()> {
    match arguments.iter().find_map(|word| secret_in_argument(&word.to_string_lossy())) {
        Some(problem) => Err(usage(printable(&problem))),
        None => Ok(()),
    }
}

/// Returns `message` without the users of the URLs in `arguments`, which may be tokens.
pub(in crate::cli) fn hide_users(arguments: &[OsString], message: &str) -> String {
    let words = arguments.iter().map(|word| word.to_string_lossy());
    words.fold(message.to_owned(), |message, word| hide_user_of(&word, message))
}
