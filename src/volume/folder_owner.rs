//! Keeps a user's volume usable after root has run a command on it, as with `sudo`.

use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, Uid};

use crate::types::error::{Result, usage};

/// The user who has written a volume so far, while root has it open. On drop, the files that root
/// has created in its folder are given to that user.
pub(crate) struct FolderOwner {
    dir: PathBuf,
    user: Uid,
    group: Gid,
}

impl FolderOwner {
    /// Returns `None` unless this process is root's and only another user has written the volume.
    ///
    /// # Errors
    /// `Usage` if root `writes`. The owner could not use the files that it would leave on directory
    /// backends.
    pub fn of(dir: &Path, writes: bool) -> Result<Option<Self>> {
        if !rustix::process::geteuid().is_root() {
            return Ok(None);
        }
        // A folder that cannot be listed is reported when it is opened.
        let checkpoints = fs::read_dir(dir.join("checkpoints")).into_iter().flatten().flatten();
        let files = checkpoints.filter_map(|entry| entry.metadata().ok());
        let Some((user @ 1.., group)) = files.map(|file| (file.uid(), file.gid())).min() else {
            return Ok(None);
        };
        if writes {
            let dir = dir.display();
            return Err(usage(format!(
                "{dir} belongs to user {user}, who could not use the files that root would leave \
                 on its backends\nhint: run this command as that user; to hand the volume over, run \
                 `chown -R root {dir}`"
            )));
        }
        Ok(Some(Self {
            dir: dir.to_owned(),
            user: Uid::from_raw(user),
            group: Gid::from_raw(group),
        }))
    }

    /// Follows no link and takes no file with a second name, because the user controls the folder.
    fn return_entry(&self, entry: &OwnedFd) -> rustix::io::Result<()> {
        let found = rustix::fs::fstat(entry)?;
        let kind = FileType::from_raw_mode(found.st_mode);
        let is_own_file = kind == FileType::RegularFile && found.st_nlink == 1;
        if found.st_uid == 0 && (is_own_file || kind == FileType::Directory) {
            rustix::fs::chownat(entry, "", Some(self.user), Some(self.group), AtFlags::EMPTY_PATH)?;
        }
        if kind != FileType::Directory {
            return Ok(());
        }
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        for child in Dir::new(rustix::fs::openat(entry, ".", flags, Mode::empty())?)? {
            let child = child?;
            if !matches!(child.file_name().to_bytes(), b"." | b".." | b"lost+found") {
                self.return_entry(&open_entry(entry, child.file_name())?)?;
            }
        }
        Ok(())
    }
}

fn open_entry(dir: impl AsFd, name: impl rustix::path::Arg) -> rustix::io::Result<OwnedFd> {
    rustix::fs::openat(dir, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())
}

impl Drop for FolderOwner {
    fn drop(&mut self) {
        let returned = open_entry(CWD, self.dir.join(".")).and_then(|folder| {
            let is_users = rustix::fs::fstat(&folder)?.st_uid == self.user.as_raw();
            if is_users { self.return_entry(&folder) } else { Ok(()) }
        });
        if let Err(error) = returned {
            tracing::warn!(%error, "cannot give the files that root created to the volume's owner");
        }
    }
}
