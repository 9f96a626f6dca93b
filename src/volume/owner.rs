//! Decides whose volume a directory is.
//!
//! Whoever can change a volume's directory chooses the commands that its process runs, and the
//! files that it writes. A process therefore uses only a volume of its own user, or of root.
//!
//! The decision is made on the opened directory, and must stay true afterwards. In two cases the
//! path could come to name another directory: if root uses a path that another user can replace,
//! and if the volume lies beside its mounted folder, whose parent may be renamed. The directory is
//! then kept open, and used through a path that leads through its descriptor.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{Directory, Mount, is_replaceable};
use cairnfs_base::types::error::{Error, Result, failed, usage};
use cairnfs_base::types::{DirectoryId, Suggestion, named_path, pin_directory, printable};
use rustix::process::geteuid;

use super::identity::{Identity, not_a_volume};
use super::mountpoint::beside::is_beside_folder;

const ROOT_UID: u32 = 0;
/// The write permission of a file's group and of other users.
const GROUP_AND_OTHER_WRITE: u32 = 0o022;
const PRIVATE_MODE: u32 = 0o700;

/// The entries whose owner shows who has created or run the volume.
const OWNER_ENTRIES: [&str; 5] = ["volume.json", "cairn.toml", "meta", "store", "checkpoints"];

/// Whose volume a directory is, as [`ownership`] decides.
pub enum Ownership {
    /// This process may use the volume, by this path.
    Own(PathBuf),
    /// The volume belongs to the user with this id.
    Other(u32),
}

/// Returns a user's name, or else `user ID`.
pub fn user_name(uid: u32) -> String {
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
    mount.path_option("user_id")?.to_str()?.parse().ok().filter(|user| *user != ROOT_UID)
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

fn chown_to_root_command(dir: &Path) -> Suggestion {
    Suggestion::program("chown -R root").path(dir)
}

/// Returns the error for a volume that root has run, although its directory belongs to `owner`.
fn root_volume_in_user_directory(dir: &Path, owner: u32) -> Error {
    usage(format!(
        "root has been running the volume {}, but its directory belongs to {}, who could \
         make root run any command",
        display_path(dir),
        user_name(owner),
    ))
    .with_hint(format!(
        "check its cairn.toml, and run {}; or give that user the backends, the mountpoint \
         and the mounted files, and then the volume with {}",
        chown_to_root_command(dir),
        Suggestion::program("chown -R").arg(owner).path(dir)
    ))
}

/// Decides which user the volume in the existing directory `dir` belongs to.
///
/// # Errors
/// `NotFound` if it is missing; `Usage` if two users control it.
pub fn ownership(dir: &Path) -> Result<Ownership> {
    let directory = Directory::open(dir).map_err(|error| cannot_open(dir, error))?;
    let stat = rustix::fs::fstat(&directory).map_err(|errno| cannot_open(dir, errno.into()))?;
    let caller = geteuid().as_raw();
    let is_trusted = |user: u32| user == caller || user == ROOT_UID;
    // On a FUSE filesystem of another user, that user controls the directory.
    let owner = fuse_user(stat.st_dev).filter(|user| !is_trusted(*user)).unwrap_or(stat.st_uid);

    if !is_trusted(owner) {
        if caller == ROOT_UID
            && owner == stat.st_uid
            && entry_owners(&directory).any(|entry| entry.user == ROOT_UID)
        {
            return Err(root_volume_in_user_directory(dir, owner));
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

    let others_can_write = stat.st_mode & GROUP_AND_OTHER_WRITE != 0;
    if caller == ROOT_UID && others_can_write && Identity::exists(&directory.itself()) {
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

    let may_move = is_beside_folder(dir) || (caller == ROOT_UID && is_replaceable(dir));
    if !may_move {
        return Ok(Ownership::Own(dir.to_owned()));
    }

    // Keep the directory open, and return a path that leads through its descriptor.
    let name = std::path::absolute(dir)?;
    let identity = DirectoryId { device: stat.st_dev, inode: stat.st_ino };
    Ok(Ownership::Own(pin_directory(directory.into(), identity, &name)))
}

/// Returns the error for a volume of another user.
pub fn foreign_volume(dir: &Path, owner: u32) -> Error {
    let problem = format!("{} belongs to {}", display_path(dir), user_name(owner));
    if !geteuid().is_root() {
        return failed(problem).with_hint("run this command as that user");
    }
    usage(problem).with_hint(format!(
        "run this command as that user, or hand the directory over with {}",
        chown_to_root_command(dir)
    ))
}

/// Returns the path by which this process may use the volume in `dir`, and fails for another
/// user's.
pub fn own_volume(dir: &Path) -> Result<PathBuf> {
    match ownership(dir)? {
        Ownership::Own(path) => Ok(path),
        Ownership::Other(owner) => Err(foreign_volume(dir, owner)),
    }
}

/// Like [`own_volume`], for a directory that may be missing. If another user could take its name
/// first, root creates it now.
pub fn own_new_volume(dir: &Path) -> Result<PathBuf> {
    if geteuid().is_root() && is_replaceable(dir) {
        Directory::create_all(dir, PRIVATE_MODE)
            .map_err(|error| failed(format!("{}: {error}", display_path(dir))))?;
    } else if !dir.is_dir() {
        return Ok(dir.to_owned());
    }
    own_volume(dir)
}

/// Returns the status's warning about a volume of root in a directory that another user controls.
pub fn replaceable_warning(dir: &Path) -> Option<String> {
    // The paths differ if `dir` leads through a descriptor, as `ownership` arranges.
    let named = named_path(dir);
    (named != dir).then(|| {
        format!(
            "another user can rename or hide the volume folder {}, which would stop its next \
             mount; move it to a directory that only root can change, such as /var/lib/cairn",
            display_path(&named)
        )
    })
}
