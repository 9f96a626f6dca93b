//! Warns before a backend or a backup gets plaintext while the user encrypts elsewhere.
//!
//! Encryption is chosen separately for each backend and each backup, so a user who has set it up
//! for one may wrongly expect it for the next.

use std::path::Path;

use crate::backends::encryption::passphrase::BACKEND_VARIABLES;
use crate::backends::{BackendSpec, plaintext_warning};
use crate::cli::output::{Output, ask, is_interactive, print_stderr};
use crate::cli::owner::was_set;
use crate::config::Settings;
use crate::types::error::{Result, failed};

/// Returns the backends of a volume, or none if its settings cannot be read. The calling command
/// reports that error.
fn backends_of(dir: &Path) -> Vec<BackendSpec> {
    Settings::load(dir).map(|settings| settings.config.backends).unwrap_or_default()
}

/// Returns the warnings for the backends at `urls`, which join those of the volume in `dir`.
fn plaintext_warnings<'u>(dir: &Path, urls: impl IntoIterator<Item = &'u String>) -> Vec<String> {
    let mut specs = backends_of(dir);
    let existing_count = specs.len();
    for spec in urls.into_iter().filter_map(|url| BackendSpec::parse(url, &[]).ok()) {
        if specs.iter().all(|other| !other.is_same_backend(&spec)) {
            specs.push(spec);
        }
    }
    specs[existing_count..].iter().filter_map(|spec| plaintext_warning(spec, &specs)).collect()
}

/// At a terminal, fails unless the user accepts the warnings for `urls`.
pub(crate) fn confirm_plaintext<'u>(
    dir: &Path,
    urls: impl IntoIterator<Item = &'u String>,
) -> Result<()> {
    if !is_interactive() {
        return Ok(());
    }

    for warning in plaintext_warnings(dir, urls) {
        print_stderr(format_args!("cairn: warning: {warning}"));
        if !ask("Store plaintext there?").map_err(failed)? {
            return Err(
                failed("no backend was added").with_hint("to encrypt it, add encrypt=1 to its URL")
            );
        }
    }
    Ok(())
}

/// Like [`confirm_plaintext`], but still prints the warnings if there is no terminal.
pub(crate) fn warn_of_plaintext(dir: &Path, urls: &[String]) -> Result<()> {
    if is_interactive() {
        return confirm_plaintext(dir, urls);
    }

    for warning in plaintext_warnings(dir, urls) {
        print_stderr(format_args!("cairn: warning: {warning}"));
    }
    Ok(())
}

/// Warns that a backup without keys is plaintext, if the user may believe otherwise.
pub(crate) fn warn_of_plaintext_backup(dir: &Path, remedy: &str, output: &Output) {
    let backend_variable = BACKEND_VARIABLES.into_iter().find(|name| was_set(name));
    // Cairn does not read these variables, but a user may expect them by analogy.
    let unsupported_names = ["CAIRN_BACKUP_PASSPHRASE_FILE", "CAIRN_BACKUP_PASSPHRASE_COMMAND"];
    let unused_variable = unsupported_names.into_iter().find(|name| was_set(name));
    let reason = match (backend_variable, unused_variable) {
        (Some(name), _) => format!("{name} is for backends"),
        (None, Some(name)) => format!("{name} has no effect"),
        (None, None) if backends_of(dir).iter().any(BackendSpec::is_encrypted) => {
            "the keys of the encrypted backends do not apply to it".to_owned()
        }
        (None, None) => return,
    };

    output.note(&format!(
        "warning: the backup is not encrypted: {reason}; to encrypt a backup, {remedy}"
    ));
}
