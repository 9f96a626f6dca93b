//! `cairn cid`: queries the volume for paths in a mount, and hashes other paths from disk.
//!
//! A CID (content identifier) is the hash that addresses a file or a directory tree in IPFS. It
//! depends on the profile.
//!
//! A mount already knows the CID of every path, so no data is read there. For any other path, or
//! with options that change the CID, the tree is walked and hashed in this process. The walk keeps
//! its own stack, so a deep tree cannot overflow the call stack.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cairnfs_base::content::{
    DirectoryEntry, Link, Profile, UnknownProfile, build_directory, escape_name, import_file,
    symlink,
};
use cairnfs_base::types::error::{Error, Result, failed, not_found, usage};
use cairnfs_base::types::printable;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::files::GetCid;
use rustix::io::Errno;
use serde::Serialize;

use super::client::{MountedPath, Target, TargetPath, mount_containing};
use super::output::{Output, Progress};

/// Size of the buffer for the `user.cairn.cid` attribute.
const MAX_CID_ATTRIBUTE_BYTES: usize = 256;

/// One element of the JSON output.
#[derive(Serialize)]
struct CidRow {
    path: String,
    cid: String,
}

pub(super) fn cid(
    paths: &[PathBuf],
    profile: Option<&str>,
    no_hidden: bool,
    volume: Option<&Path>,
    output: &Output,
) -> Result<()> {
    let requested_profile: Option<Profile> = profile
        .map(|name| name.trim().to_ascii_lowercase().parse())
        .transpose()
        .map_err(|e: UnknownProfile| usage(e.to_string()))?;

    let mut rows = Vec::new();
    let mut lines = Vec::new();
    for path in paths {
        // The volume's CID uses the volume's profile and includes hidden files.
        let uses_volume_cid = requested_profile.is_none() && !no_hidden;
        let cid = match locate(path, volume, uses_volume_cid, output)? {
            CidSource::Volume(cid) => cid,
            CidSource::Disk(on_disk) => {
                let profile = requested_profile.unwrap_or(Profile::UNIXFS_V1_2025);
                hash_argument(path, &on_disk, &profile, no_hidden, output)?
            }
        };
        lines.push(format!("{cid}  {}", printable(&path.display().to_string())));
        rows.push(CidRow { path: path.display().to_string(), cid });
    }

    output.lines(&rows, &lines);
    Ok(())
}

/// The source of an argument's CID.
enum CidSource {
    /// The volume has reported this CID.
    Volume(String),
    /// The files at this path must be hashed.
    Disk(PathBuf),
}

/// Asks the volume for the CID of `path` if it is in one and `uses_volume_cid` is set. Otherwise
/// returns where its files are on disk.
fn locate(
    path: &Path,
    volume: Option<&Path>,
    uses_volume_cid: bool,
    output: &Output,
) -> Result<CidSource> {
    let Some(volume) = volume else {
        if uses_volume_cid && let Some(cid) = cid_in_mount(path)? {
            return Ok(CidSource::Volume(cid));
        }
        return Ok(CidSource::Disk(path.to_owned()));
    };

    let TargetPath { target, path: path_in_volume } =
        Target::of_path_in(path, Some(volume.to_owned()))?;
    if uses_volume_cid {
        return Ok(CidSource::Volume(target.call(&GetCid { path: path_in_volume }, output)?.cid));
    }

    let text = "--profile and --no-hidden read the files; mount the volume first";
    let root = target.mountpoint().ok_or(usage(text))?;
    Ok(CidSource::Disk(root.join(std::ffi::OsStr::from_bytes(&path_in_volume))))
}

/// Computes the CID of the path `argument`, whose files are at `on_disk`, with a progress display.
fn hash_argument(
    argument: &Path,
    on_disk: &Path,
    profile: &Profile,
    no_hidden: bool,
    output: &Output,
) -> Result<String> {
    let mut progress = HashProgress::new(on_disk, output);
    let Some(link) = cid_on_disk(on_disk, profile, no_hidden, &mut progress)? else {
        return Err(usage(format!(
            "{} is a device, pipe or socket, which UnixFS cannot represent",
            argument.display()
        )));
    };
    Ok(link.cid.to_string())
}

/// Returns the CID that the mount reports for `path`, or `None` if it is not in a mount.
///
/// Prefers the extended attribute, which is available to anyone who can read the file. Falls back
/// to the daemon for symlinks, on which the kernel does not support `user.` attributes.
fn cid_in_mount(path: &Path) -> Result<Option<String>> {
    let Some(MountedPath { volume, path: path_in_volume }) = mount_containing(path)? else {
        return Ok(None);
    };
    let mut value = [0; MAX_CID_ATTRIBUTE_BYTES];
    let needs_daemon = |errno| match errno {
        Errno::NODATA | Errno::PERM | Errno::OPNOTSUPP => true,
        // FUSE keeps root out of another user's mount.
        _ => errno == Errno::ACCESS && rustix::process::geteuid().is_root(),
    };

    match rustix::fs::lgetxattr(path, "user.cairn.cid", &mut value[..]) {
        Ok(len) => Ok(Some(String::from_utf8_lossy(&value[..len]).into_owned())),
        Err(errno) if needs_daemon(errno) => {
            let target = Target::of_volume(Some(volume))?;
            Ok(Some(target.call(&GetCid { path: path_in_volume }, &Output::new(true))?.cid))
        }
        Err(Errno::NOENT) => {
            Err(not_found(format!("{}: no such file or directory", path.display())))
        }
        Err(error) => Err(failure(path, error)),
    }
}

/// Counts and shows the bytes hashed for one argument.
struct HashProgress {
    display: Progress,
    report: ProgressReport,
}

impl HashProgress {
    fn new(path: &Path, output: &Output) -> Self {
        // The size of a directory is unknown without a second walk.
        let file = std::fs::symlink_metadata(path).ok().filter(std::fs::Metadata::is_file);
        let total = file.map(|meta| meta.len());
        let report = ProgressReport { what: "bytes hashed".into(), done: 0, total };
        Self { display: output.progress(), report }
    }

    fn add(&mut self, bytes: usize) {
        self.report.done += bytes as u64;
        self.display.show(&self.report);
    }
}

/// A directory whose entries are being hashed.
struct PendingDirectory {
    name: String,
    /// The entries that are still to be hashed.
    pending: Vec<PathBuf>,
    hashed: Vec<DirectoryEntry>,
}

fn failure(path: &Path, error: impl std::fmt::Display) -> Error {
    failed(format!("{}: {error}", path.display()))
}

/// Hashes a file or a symlink. Returns `None` for any other kind of entry.
fn hash_file_or_symlink(
    path: &Path,
    profile: &Profile,
    progress: &mut HashProgress,
) -> Result<Option<Link>> {
    let meta = std::fs::symlink_metadata(path).map_err(|e| match e.kind() {
        std::io::ErrorKind::NotFound => not_found(format!("{}: {e}", path.display())),
        _ => failure(path, e),
    })?;
    if meta.is_symlink() {
        let target = std::fs::read_link(path).map_err(|e| failure(path, e))?;
        let (link, _block) = symlink(profile, target.as_os_str().as_bytes());
        return Ok(Some(link));
    }
    if !meta.is_file() {
        return Ok(None);
    }

    let mut file = File::open(path).map_err(|e| failure(path, e))?;
    let link = import_file(profile, &mut file, &mut |_, block| {
        progress.add(block.len());
        Ok(())
    });
    link.map(Some).map_err(|e| failure(path, e))
}

fn open_directory(path: &Path, name: String, no_hidden: bool) -> Result<PendingDirectory> {
    let mut pending = Vec::new();
    for entry in std::fs::read_dir(path).map_err(|e| failure(path, e))? {
        let entry = entry.map_err(|e| failure(path, e))?;
        if !(no_hidden && entry.file_name().as_bytes().starts_with(b".")) {
            pending.push(entry.path());
        }
    }
    Ok(PendingDirectory { name, pending, hashed: Vec::new() })
}

/// Computes the CID of `path` by reading it. Returns `None` for devices, pipes and sockets.
fn cid_on_disk(
    path: &Path,
    profile: &Profile,
    no_hidden: bool,
    progress: &mut HashProgress,
) -> Result<Option<Link>> {
    let is_directory =
        |path: &Path| std::fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir());
    if !is_directory(path) {
        return hash_file_or_symlink(path, profile, progress);
    }

    let mut stack = vec![open_directory(path, String::new(), no_hidden)?];
    loop {
        let Some(top) = stack.last_mut() else { return Ok(None) };
        if let Some(child) = top.pending.pop() {
            let name = escape_name(child.file_name().unwrap_or_default().as_bytes());
            if is_directory(&child) {
                stack.push(open_directory(&child, name, no_hidden)?);
            } else if let Some(link) = hash_file_or_symlink(&child, profile, progress)? {
                top.hashed.push(DirectoryEntry { name, link });
            }
            continue;
        }

        // All entries of the top directory are hashed, so it can be built and added to its parent.
        let Some(directory) = stack.pop() else { return Ok(None) };
        let link = build_directory(profile, directory.hashed, &mut |_, _| Ok(()))
            .map_err(|e| failure(path, e))?;
        match stack.last_mut() {
            Some(parent) => parent.hashed.push(DirectoryEntry { name: directory.name, link }),
            None => return Ok(Some(link)),
        }
    }
}
