//! Finds the physical disks below a filesystem: through partitions, LVM, dm-crypt and software RAID
//! by sysfs, through btrfs subvolumes by their device, and through ZFS datasets by their pool.

use std::collections::BTreeSet;
use std::path::Path;

use super::mounts::Mount;

/// Where a filesystem keeps its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Medium {
    Memory,
    /// Names such as `sda`. A filesystem whose disks are unknown counts as a disk of its own.
    Disks(BTreeSet<String>),
}

impl Medium {
    /// Returns the medium of `path`, whose `st_dev` is `device`, as `MAJOR:MINOR`.
    pub fn of(device: &str, path: &Path) -> std::io::Result<Self> {
        Ok(Self::find(Path::new("/sys"), &Mount::all()?, device, path))
    }

    fn find(sysfs: &Path, mounts: &[Mount], device: &str, path: &Path) -> Self {
        let named = |name: String| Self::Disks([name].into());
        if let Some(disks) = disks_below(&sysfs.join("dev/block").join(device)) {
            return Self::Disks(disks);
        }
        // Each btrfs subvolume has a device number of its own, which the table does not list.
        let mount = mounts.iter().find(|mount| mount.device == device).or_else(|| {
            Mount::containing(&path.canonicalize().unwrap_or_else(|_| path.to_owned()), mounts)
        });
        let Some(mount) = mount else { return named(device.to_owned()) };
        match mount.filesystem.as_str() {
            "tmpfs" | "ramfs" | "devtmpfs" => Self::Memory,
            "zfs" => {
                let pool = mount.source.iter().next().unwrap_or_default();
                named(format!("pool {}", pool.display()))
            }
            "btrfs" => {
                let source = mount.source.canonicalize().unwrap_or_else(|_| mount.source.clone());
                let entry = sysfs.join("class/block").join(source.file_name().unwrap_or_default());
                disks_below(&entry).map_or_else(|| named(source.display().to_string()), Self::Disks)
            }
            _ => named(device.to_owned()),
        }
    }
}

/// Returns whether a disk such as `sdb` is attached by USB.
pub(crate) fn is_usb_disk(name: &str) -> bool {
    let entry = Path::new("/sys/class/block").join(name).canonicalize();
    entry.is_ok_and(|entry| entry.iter().any(|part| part.as_encoded_bytes().starts_with(b"usb")))
}

/// Returns the disks below a block device's entry in sysfs, or `None` if there is no such entry.
fn disks_below(entry: &Path) -> Option<BTreeSet<String>> {
    let mut entry = entry.canonicalize().ok()?;
    if entry.join("partition").exists() {
        entry.pop();
    }
    let members = std::fs::read_dir(entry.join("slaves")).into_iter().flatten().flatten();
    let mut disks: BTreeSet<_> =
        members.filter_map(|one| disks_below(&one.path())).flatten().collect();
    if disks.is_empty() {
        disks.insert(entry.file_name()?.to_string_lossy().into_owned());
    }
    Some(disks)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn layers_resolve_to_their_disks() {
        let scratch = tempfile::tempdir().unwrap();
        let sysfs = scratch.path();
        for folder in ["dev/block", "class/block"] {
            fs::create_dir_all(sysfs.join(folder)).unwrap();
        }
        let add = |place: &str, number: &str, members: &[&str]| {
            let entry = sysfs.join("devices").join(place);
            fs::create_dir_all(entry.join("slaves")).unwrap();
            if place.contains('/') {
                fs::write(entry.join("partition"), "1").unwrap();
            }
            symlink(&entry, sysfs.join("dev/block").join(number)).unwrap();
            symlink(&entry, sysfs.join("class/block").join(entry.file_name().unwrap())).unwrap();
            for name in members {
                symlink(sysfs.join("class/block").join(name), entry.join("slaves").join(name))
                    .unwrap();
            }
        };
        add("xa/xa1", "8:1", &[]);
        add("xa/xa2", "8:2", &[]);
        add("xb", "8:16", &[]);
        add("dm-0", "253:0", &["xa2"]);
        add("dm-1", "253:1", &["dm-0", "xb"]);
        let mounts = Mount::parse_table(
            "1 0 0:30 / /pool rw - btrfs /dev/xa1 rw\n\
             2 0 0:40 / /tank/a rw - zfs tank/a rw\n\
             3 0 0:50 / /fast rw - tmpfs none rw\n\
             4 0 0:60 / /share rw - nfs4 host:/export rw",
        );
        for (device, path, disks) in [
            ("8:1", "/", &["xa"][..]),
            ("253:0", "/", &["xa"]),
            ("253:1", "/", &["xa", "xb"]),
            ("0:31", "/pool/subvolume", &["xa"]),
            ("0:40", "/tank/a", &["pool tank"]),
            ("0:60", "/share", &["0:60"]),
        ] {
            let expected = Medium::Disks(disks.iter().map(ToString::to_string).collect());
            assert_eq!(Medium::find(sysfs, &mounts, device, Path::new(path)), expected, "{device}");
        }
        assert_eq!(Medium::find(sysfs, &mounts, "0:50", Path::new("/fast")), Medium::Memory);
    }
}
