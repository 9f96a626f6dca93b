//! Lets root use another user's volume, by running the whole command as that user.
//!
//! That user controls the child completely, so it gets nothing of root's: no id, no secret in its
//! environment, no open file, and no terminal into which it could type.

mod child;
pub(super) mod links;
mod parent;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

pub(super) use self::child::drop_privileges;
use crate::types::error::Result;
use crate::volume::folder_check::check_folder;
use crate::volume::identity::Identity;
use crate::volume::owner::{Ownership, foreign_volume, own_new_volume, ownership};

/// Holds the id of the user that the child becomes.
const USER_VARIABLE: &str = "CAIRN_RUN_AS";
/// Is set if root has a terminal, and so expects to be asked.
const TERMINAL_VARIABLE: &str = "CAIRN_RUN_FROM_TERMINAL";
/// Names the variables of Cairn that root has set, separated by spaces.
const WITHHELD_VARIABLE: &str = "CAIRN_RUN_WITHOUT";

static COMMAND_LINE: OnceLock<Vec<OsString>> = OnceLock::new();

/// Records the command to repeat, whose first word is the program.
pub(super) fn set_command_line(words: &[OsString]) {
    COMMAND_LINE.get_or_init(|| words.to_vec());
}

/// Returns whether a person has started this command as root, and cannot answer its questions.
pub(super) fn has_lost_terminal() -> bool {
    std::env::var_os(TERMINAL_VARIABLE).is_some()
}

/// Returns whether the command was started with the variable `name`, even if root has withheld it.
pub(super) fn was_set(name: &str) -> bool {
    let withheld = std::env::var(WITHHELD_VARIABLE).unwrap_or_default();
    std::env::var_os(name).is_some() || withheld.split(' ').any(|listed| listed == name)
}

/// Returns the path by which to use the volume in `dir`. If root names another user's, this runs
/// the command as that user and exits, so it must precede every change.
pub(super) fn enter_volume(dir: &Path) -> Result<PathBuf> {
    let owner = match ownership(dir)? {
        Ownership::Own(path) => return Ok(path),
        Ownership::Other(owner) => owner,
    };
    match COMMAND_LINE.get() {
        Some(words) if rustix::process::geteuid().is_root() => {
            std::process::exit(parent::run_as(owner, dir, words)?)
        }
        _ => Err(foreign_volume(dir, owner)),
    }
}

/// Like [`enter_volume`], for a command that creates the volume if it is missing.
pub(super) fn enter_or_reserve(dir: &Path) -> Result<PathBuf> {
    if Identity::exists(dir) {
        // The refusal may be due to a filesystem that does not record owners. Such a filesystem
        // often lacks other features too, so `check_folder`'s error takes precedence.
        return enter_volume(dir).or_else(|refusal| check_folder(dir).and(Err(refusal)));
    }
    // This comes first, so that a refusal leaves no directory behind.
    check_folder(dir)?;
    own_new_volume(dir)
}
