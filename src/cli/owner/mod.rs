//! Lets root use another user's volume, by running the whole command as that user.
//!
//! The owner of a volume is the user to whom its directory belongs. Root starts this program again
//! as a child process, which switches to that user, and relays its output. The owner can control
//! the child completely, so the child inherits nothing of root's: no user or group id, no secret in
//! its environment, no open file, and no terminal into which it could type.

mod child;
pub(super) mod links;
mod parent;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

pub(super) use self::child::drop_privileges;
use cairnfs_base::types::error::Result;
use cairnfs_volume::folder_check::check_folder;
use cairnfs_volume::identity::Identity;
use cairnfs_volume::owner::{Ownership, foreign_volume, own_new_volume, ownership};

/// Holds the id of the user that the child becomes.
const USER_VARIABLE: &str = "CAIRN_RUN_AS";
/// Is set if root ran the command interactively. The child still has no terminal to prompt on.
const TERMINAL_VARIABLE: &str = "CAIRN_RUN_FROM_TERMINAL";
/// Holds the names, but not the values, of root's `CAIRN_*` variables, separated by spaces.
const WITHHELD_VARIABLE: &str = "CAIRN_RUN_WITHOUT";

/// This process's command line, which the child repeats.
static COMMAND_LINE: OnceLock<Vec<OsString>> = OnceLock::new();

/// Records the command to repeat, whose first word is the program.
pub(super) fn set_command_line(words: &[OsString]) {
    COMMAND_LINE.get_or_init(|| words.to_vec());
}

/// Returns whether this is the child of an interactive root command, and so cannot prompt the user.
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
