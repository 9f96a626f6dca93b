//! The question and the warning that precede a backup without a key or a passphrase.
//!
//! The volume decides whether the target may get plaintext. Only a command knows whether it has a
//! terminal, and which variables the user has set.

use cairnfs_archive::backup::create::plaintext::PlannedTarget;
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::backup::repository::Repository;
use cairnfs_backends::encryption::passphrase::BACKEND_VARIABLES;
use cairnfs_backends::{Clearance, EncryptionChoice};
use cairnfs_base::types::error::{Result, usage};

use super::args::PASSPHRASE_VARIABLE;
use crate::cli::client::Target;
use crate::cli::key::passphrase::prompt_for_new;
use crate::cli::key::plaintext::{backends_of, propose_encryption};
use crate::cli::output::{Output, is_interactive, print_stderr};
use crate::cli::owner::was_set;

/// Proposes encryption for a new target off this machine, if there is a terminal. Returns whether
/// the user agrees.
pub(in crate::cli) fn wants_encryption(target: &PlannedTarget, volume: &Target) -> Result<bool> {
    target.refuse_publishing()?;

    let clearance = target.destination.check(&backends_of(volume.volume()));
    if !is_interactive() || !matches!(clearance, Ok(Clearance::Ask)) {
        return Ok(false);
    }

    // The daemon may have credentials that this process lacks, so an unreadable target may be new.
    if Repository::exists(&target.location).is_ok_and(|exists| exists) {
        return Ok(false);
    }
    propose_encryption(&target.destination)
}

/// Asks for the passphrase of a new target.
pub(super) fn prompt_for_credentials() -> Result<Credentials> {
    print_stderr(format_args!(
        "cairn: the passphrase is not saved. Later backups and every restore need it, in \
         --passphrase-file FILE or {PASSPHRASE_VARIABLE}."
    ));

    let Some(passphrase) = prompt_for_new("New passphrase for the backups: ")? else {
        return Err(usage("encryption needs a passphrase; nothing was backed up")
            .with_hint("type one, or pass --passphrase-file FILE or --encrypt-to KEY"));
    };
    Ok(Credentials { passphrase: Some(passphrase.expose().to_owned()), ..Credentials::default() })
}

/// Warns of a variable by which the user may expect a plaintext backup to be encrypted.
pub(in crate::cli) fn warn_of_unused_passphrase(
    target: &PlannedTarget,
    remedy: &str,
    output: &Output,
) {
    if target.destination.encryption != EncryptionChoice::Unstated {
        return;
    }

    let backend_variable = BACKEND_VARIABLES.into_iter().find(|name| was_set(name));
    // Cairn does not read these variables, but a user may expect them by analogy.
    let unsupported_names = ["CAIRN_BACKUP_PASSPHRASE_FILE", "CAIRN_BACKUP_PASSPHRASE_COMMAND"];
    let unused_variable = unsupported_names.into_iter().find(|name| was_set(name));
    let reason = match (backend_variable, unused_variable) {
        (Some(name), _) => format!("{name} is for backends"),
        (None, Some(name)) => format!("{name} has no effect"),
        (None, None) => return,
    };

    output.note(&format!(
        "warning: the backup is not encrypted: {reason}; to encrypt a backup, {remedy}"
    ));
}
