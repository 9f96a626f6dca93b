//! Decides whose volume a directory is.
//!
//! Whoever can change a volume's directory chooses the commands that its process runs, and the files
//! that it writes. So a process uses only a volume of its own user, or of root. The owner is that of
//! the opened directory. If another user could replace that, root keeps it open and uses a path
//! through the descriptor, so that the decision stays true. So does every user for a volume that a
//! rename above its folder would take along.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use super::identity::{Identity, not_a_volume};
use super::mountpoint::beside::is_beside_folder;
use crate::runtime::{Directory, Mount, is_replaceable};
use crate::types::error::{Error, Result, failed, usage};
use crate::types::{DirectoryId, Suggestion, named_path, pin_directory, printable};

/// The entries whose owner shows who has created or run the volume.
const OWNER_ENTRIES: [&str; 5] = ["volume.json", "cairn.toml", "meta", "store", "checkpoints"];

/// Whose volume a directory is, as [`ownership`] decides.
pub(crate) enum Ownership {
    /// This process may use the volume, by this path.
    Own(PathBuf),
    /// The volume belongs to the user with this id.
    Other(u32),
}

/// Returns a user's name, or else `user ID`.
pub(crate) fn user_name(uid: u32) -> String {
    match nix::unistd::User::from_uid(uid.into()) {
        Ok(Some(user)) => format!("user {} ({uid})", printable(&user.name)),
        _ => format!("user {uid}"),
    }
}

fn display_path(dir: &Path) -> String {
    printable(&dir.to_string_lossy())
}

fn cannot_open(dir: &Path, error: io::Error) -> Error {
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => not_a_volume(dir),
        _ => failed(format!("{}: {error}", display_path(dir))),
    }
}

/// Returns the user who has mounted the FUSE filesystem on `device`. The file owners on such a
/// filesystem prove nothing, because that user can make it report any.
fn fuse_user(device: u64) -> Option<u32> {
    let mount = Mount::of_device(device)?;
    mount.path_option("user_id")?.to_str()?.parse().ok().filter(|user| *user != 0)
}

/// An entry of the volume's directory, and its owner.
struct OwnedEntry {
    name: &'static str,
    user: u32,
}

/// Returns the owners of the [`OWNER_ENTRIES`]. Unreadable entries are left out.
fn entry_owners(directory: &Directory) -> impl Iterator<Item = OwnedEntry> {
    OWNER_ENTRIES.into_iter().filter_map(|name| {
        let metadata = directory.entry(name).symlink_metadata().ok()?;
        Some(OwnedEntry { name, user: metadata.uid() })
    })
}

fn hand_to_root(dir: &Path) -> Suggestion {
    Suggestion::program("chown -R root").path(dir)
}

/// Decides whose the existing directory `dir` is.
///
/// # Errors
/// `NotFound` if it is missing; `Usage` if two users control it.
pub(crate) fn ownership(dir: &Path) -> Result<Ownership> {
    let directory = Directory::open(dir).map_err(|error| cannot_open(dir, error))?;
    let stat = rustix::fs::fstat(&directory).map_err(|errno| cannot_open(dir, errno.into()))?;
    let caller = geteuid().as_raw();
    let is_trusted = |user: u32| user == caller || user == 0;
    let owner = fuse_user(stat.st_dev).filter(|user| !is_trusted(*user)).unwrap_or(stat.st_uid);

    if !is_trusted(owner) {
        if caller == 0
            && owner == stat.st_uid
            && entry_owners(&directory).any(|entry| entry.user == 0)
        {
            return Err(usage(format!(
                "root has been running the volume {}, but its directory belongs to {}, who could \
                 make root run any command",
                display_path(dir),
                user_name(owner),
            ))
            .with_hint(format!(
                "check its cairn.toml, and run {}; or give that user the backends, the mountpoint \
                 and the mounted files, and then the volume with {}",
                hand_to_root(dir),
                Suggestion::program("chown -R").arg(owner).path(dir)
            )));
        }
        return Ok(Ownership::Other(owner));
    }

    if let Some(OwnedEntry { name, user }) =
        entry_owners(&directory).find(|entry| !is_trusted(entry.user))
    {
        return Err(usage(format!(
            "`{name}` in the volume {} belongs to {}, who could make it run any command",
            display_path(dir),
            user_name(user),
        ))
        .with_hint(format!(
            "check its cairn.toml, and run {}",
            Suggestion::program("chown -R").arg(caller).path(dir)
        )));
    }

    let others_can_write = stat.st_mode & 0o022 != 0;
    if caller == 0 && others_can_write && Identity::exists(&directory.itself()) {
        return Err(usage(format!(
            "other users can write to the volume {}, and could make root run any command",
            display_path(dir),
        ))
        .with_hint(format!(
            "check its cairn.toml, and run {}; if its filesystem has no permissions, mount that \
             with umask=077",
            Suggestion::program("chmod 700").path(dir)
        )));
    }

    let may_move = is_beside_folder(dir) || (caller == 0 && is_replaceable(dir));
    if !may_move {
        return Ok(Ownership::Own(dir.to_owned()));
    }
    let name = std::path::absolute(dir).map_err(failed)?;
    let identity = DirectoryId { device: stat.st_dev, inode: stat.st_ino };
    Ok(Ownership::Own(pin_directory(directory.into(), identity, &name)))
}

/// Returns the error for a volume of another user.
pub(crate) fn foreign_volume(dir: &Path, owner: u32) -> Error {
    let problem = format!("{} belongs to {}", display_path(dir), user_name(owner));
    if !geteuid().is_root() {
        return failed(problem).with_hint("run this command as that user");
    }
    usage(problem).with_hint(format!(
        "run this command as that user, or hand the directory over with {}",
        hand_to_root(dir)
    ))
}

/// Returns the path by which this process may use the volume in `dir`, and fails for another user's.
pub(crate) fn own_volume(dir: &Path) -> Result<PathBuf> {
    match ownership(dir)? {
        Ownership::Own(path) => Ok(path),
        Ownership::Other(owner) => Err(foreign_volume(dir, owner)),
    }
}

/// Like [`own_volume`], for a directory that may be missing. If another user could take its name
/// first, root creates it now.
pub(crate) fn own_new_volume(dir: &Path) -> Result<PathBuf> {
    if geteuid().is_root() && is_replaceable(dir) {
        Directory::create_all(dir, 0o700)
            .map_err(|error| failed(format!("{}: {error}", display_path(dir))))?;
    } else if !dir.is_dir() {
        return Ok(dir.to_owned());
    }
    own_volume(dir)
}

/// Returns the status's warning about a volume of root in a directory that another user controls.
pub(crate) fn replaceable_warning(dir: &Path) -> Option<String> {
    let named = named_path(dir);
    (named != dir).then(|| {
        format!(
            "another user can rename or hide the volume folder {}, which would stop its next \
             mount; move it to a directory that only root can change, such as /var/lib/cairn",
            display_path(&named)
        )
    })
}
