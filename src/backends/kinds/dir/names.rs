//! Stores the names of a directory backend, one small file per name.
//!
//! A name may contain slashes, which become subdirectories.

use std::fs::File;
use std::io::Read;
use std::os::fd::AsFd;

use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{Cid, cid};
use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::errno::errno_of;
use super::root::{Root, entries, make_dir, open_dir};
use crate::check;
use crate::error::Result;

/// Read limit for a name file, in bytes. A valid file holds a single CID and is much smaller.
const FILE_MAX: u64 = 4096;
/// Maximum directory depth. A name of 200 bytes has at most 100 components.
const DEPTH_MAX: usize = 100;

/// Points `name` at `cid` by writing the CID and a newline to `names/NAME`. A name cannot be the
/// parent directory of another name (`a` and `a/b`).
pub(super) fn put(root_dir: &Root, name: &str, cid: &Cid) -> Result<()> {
    check::name(name)?;
    let fail = |errno| root_dir.fail(&format!("write the name `{name}` in"), errno);
    let file = root_dir.write_temporary(format!("{cid}\n").as_bytes())?;
    root_dir.sync.files(&[file.as_fd()]).map_err(fail)?;
    failpoint::reach("backend.name.written");

    let mut dir = root_dir
        .names
        .as_fd()
        .try_clone_to_owned()
        .map_err(|e| root_dir.fail("open the folder `names` of", errno_of(&e)))?;
    let (parents, file_name) = name.rsplit_once('/').unwrap_or(("", name));
    for part in parents.split('/').filter(|part| !part.is_empty()) {
        make_dir(&dir, part).map_err(fail)?;
        // Sync even if the directory already exists: its creator may not have synced it yet.
        root_dir.sync.dir(&dir).map_err(fail)?;
        dir = open_dir(&dir, part).map_err(fail)?;
    }

    file.move_to(dir.as_fd(), file_name).map_err(fail)?;
    failpoint::reach("backend.name.shown");
    root_dir.sync.dir(&dir).map_err(fail)
}

/// Returns the names that start with `prefix`, sorted.
pub(super) fn list(root_dir: &Root, prefix: &str) -> Result<Vec<(String, Cid)>> {
    let mut names = Vec::new();
    walk(root_dir, "", prefix, 0, &mut names)?;
    names.sort();
    Ok(names)
}

/// Appends the names below `folder` that start with `prefix`. `depth` is the folder's nesting
/// level.
fn walk(
    root_dir: &Root,
    folder: &str,
    prefix: &str,
    depth: usize,
    names: &mut Vec<(String, Cid)>,
) -> Result<()> {
    let fail = |errno| root_dir.fail("list the names of", errno);
    let dir = match open_dir(&root_dir.names, if folder.is_empty() { "." } else { folder }) {
        // The directory was removed during the walk.
        Err(Errno::NOENT) if depth > 0 => return Ok(()),
        other => other.map_err(fail)?,
    };

    for entry in entries(&dir).map_err(fail)? {
        let name = if folder.is_empty() { entry } else { format!("{folder}/{entry}") };
        let is_match = name.starts_with(prefix);
        let can_lead_to_match = is_match || prefix.starts_with(&format!("{name}/"));
        if !can_lead_to_match {
            continue;
        }
        if check::name(&name).is_err() {
            tracing::debug!(name, "ignoring a file in `names` that is not a valid name");
            continue;
        }

        let stat = match rustix::fs::statat(&root_dir.names, &name, AtFlags::empty()) {
            // The entry was removed during the walk, or is a broken symbolic link.
            Err(Errno::NOENT | Errno::LOOP) => continue,
            other => other.map_err(fail)?,
        };
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory if depth < DEPTH_MAX => {
                walk(root_dir, &name, prefix, depth + 1, names)?;
            }
            FileType::RegularFile if is_match => {
                if let Some(cid) = read(root_dir, &name)? {
                    names.push((name, cid));
                }
            }
            _ => {}
        }
    }

    Ok(())
}

/// Reads the value of a name. Returns `None` if its file is missing. A name in a bad sector gets
/// the placeholder [`cid::of_nothing`], so that it does not fail the whole listing.
fn read(root_dir: &Root, name: &str) -> Result<Option<Cid>> {
    let fail = |errno| root_dir.fail(&format!("read the name `{name}` of"), errno);
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let fd = match rustix::fs::openat(&root_dir.names, name, flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(None),
        other => other.map_err(fail)?,
    };

    let mut text = Vec::new();
    match File::from(fd).take(FILE_MAX).read_to_end(&mut text).map_err(|error| errno_of(&error)) {
        Ok(_) => Ok(Some(check::name_value(&text))),
        Err(errno) if root_dir.is_bad_sector(errno) => Ok(Some(cid::of_nothing())),
        Err(errno) => Err(fail(errno)),
    }
}

/// Deletes a name, leaving its parent directories in place.
pub(super) fn delete(root_dir: &Root, name: &str) -> Result<()> {
    check::name(name)?;
    let fail = |errno| root_dir.fail(&format!("remove the name `{name}` of"), errno);
    let (parents, file_name) = name.rsplit_once('/').unwrap_or((".", name));
    let dir = match open_dir(&root_dir.names, parents) {
        Err(Errno::NOENT | Errno::NOTDIR) => return Ok(()),
        other => other.map_err(fail)?,
    };
    match rustix::fs::unlinkat(&dir, file_name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => root_dir.sync.dir(&dir).map_err(fail),
        Err(errno) => Err(fail(errno)),
    }
}
