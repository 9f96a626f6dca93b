//! Finds out whether a directory is encrypted at rest: by fscrypt, by a stacked filesystem, or by
//! dm-crypt. The encryption of ZFS, of a drive itself and of a server is not detected.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, major, minor};

use super::mounts::Mount;

/// The types of encrypting filesystems that run on top of another, each with its product name.
const STACKED: [(&str, &str); 5] = [
    ("ecryptfs", "eCryptfs"),
    ("fuse.cryfs", "CryFS"),
    ("fuse.encfs", "EncFS"),
    ("fuse.gocryptfs", "gocryptfs"),
    ("fuse.securefs", "securefs"),
];

/// Returns whether fscrypt encrypts a directory. A symbolic link at the end of the path is not
/// followed.
pub fn has_fscrypt(directory: &Path) -> io::Result<bool> {
    let found = rustix::fs::statx(CWD, directory, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())?;
    Ok(found.stx_attributes.contains(StatxAttributes::ENCRYPTED))
}

/// Returns the name of the software that encrypts new files in an existing directory, or `None` if
/// none is detected.
pub fn encryption_of(directory: &Path) -> io::Result<Option<&'static str>> {
    let directory = directory.canonicalize()?;
    if has_fscrypt(&directory)? {
        return Ok(Some("fscrypt"));
    }
    let mounts = Mount::all()?;
    let Some(mount) = Mount::containing(&directory, &mounts) else { return Ok(None) };
    if let Some((_, product)) = STACKED.iter().find(|(name, _)| *name == mount.filesystem) {
        return Ok(Some(product));
    }

    // The device number of a btrfs filesystem is not that of its disk, so the device that the mount
    // names as its source is checked too.
    let disk =
        if mount.source.starts_with("/dev") { fs::metadata(&mount.source).ok() } else { None };
    let source_device = disk.map(|disk| format!("{}:{}", major(disk.rdev()), minor(disk.rdev())));
    let mut devices = std::iter::once(&mount.device).chain(&source_device);
    let is_encrypted =
        devices.any(|device| has_dm_crypt(&Path::new("/sys/dev/block").join(device)));
    Ok(is_encrypted.then_some("dm-crypt"))
}

/// Returns whether dm-crypt encrypts the block device whose sysfs directory is `entry`. A logical
/// volume or an array is encrypted if all of its members are.
fn has_dm_crypt(entry: &Path) -> bool {
    let uuid = fs::read_to_string(entry.join("dm/uuid")).unwrap_or_default();
    if let Some(format) = uuid.strip_prefix("CRYPT-") {
        // cryptsetup also sets up devices that are only authenticated.
        return !format.starts_with("VERITY") && !format.starts_with("INTEGRITY");
    }
    // `slaves` lists the devices that this one is built on.
    let members = fs::read_dir(entry.join("slaves")).into_iter().flatten().flatten();
    let encrypted: Vec<bool> = members.map(|member| has_dm_crypt(&member.path())).collect();
    !encrypted.is_empty() && !encrypted.contains(&false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logical_volume_is_encrypted_if_all_members_are() {
        let sysfs = tempfile::tempdir().unwrap();
        let add = |entry: &str, uuid: &str| {
            fs::create_dir_all(sysfs.path().join(entry).join("dm")).unwrap();
            fs::write(sysfs.path().join(entry).join("dm/uuid"), uuid).unwrap();
        };
        add("home", "LVM-1");
        assert!(!has_dm_crypt(&sysfs.path().join("home")));

        add("home/slaves/first", "CRYPT-LUKS2-1-first");
        assert!(has_dm_crypt(&sysfs.path().join("home")));
        add("home/slaves/second", "CRYPT-INTEGRITY-second");
        assert!(!has_dm_crypt(&sysfs.path().join("home")));
    }
}
