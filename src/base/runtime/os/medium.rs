//! Finds the physical disks below a filesystem.
//!
//! Two copies on one disk are lost together, even if they are on different filesystems.
//!
//! The search follows sysfs through partitions, LVM, dm-crypt, software RAID, btrfs and loop
//! images. For an overlay it continues at the upper directory, and for mergerfs at the branches. It
//! cannot see the disks of a ZFS pool or a file server, so each of those counts as one disk.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::mounts::Mount;

/// The maximum depth of stacked filesystems. A deeper stack is a cycle, caused by a path from
/// another mount namespace.
const MAX_DEPTH: u32 = 8;

/// The physical storage of a filesystem.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Medium {
    /// The names of the disks, such as `sda`. The set is empty if the data is in memory. A
    /// filesystem whose disks are unknown counts as a disk of its own.
    pub disks: BTreeSet<String>,
    /// The type of the filesystem, if its disks are unknown.
    pub opaque: Option<String>,
}

impl Medium {
    /// Returns the medium of `path`. `device` is the path's `st_dev`, formatted as `MAJOR:MINOR`.
    pub fn of(device: &str, path: &Path) -> std::io::Result<Self> {
        let search = Search { sysfs: Path::new("/sys"), mounts: &Mount::all()?, depth: 0 };
        Ok(search.medium_of_filesystem(device, path))
    }

    fn single_disk(name: String) -> Self {
        Self { disks: [name].into(), opaque: None }
    }

    /// Returns the medium of a filesystem whose disks are unknown. `name` stands in for them.
    fn unknown(name: String, filesystem: &str) -> Self {
        Self { disks: [name].into(), opaque: Some(filesystem.to_owned()) }
    }

    /// Returns the union of `parts`, or `None` if there is none or one of them is missing.
    fn union(parts: impl IntoIterator<Item = Option<Self>>) -> Option<Self> {
        let mut parts = parts.into_iter();
        let mut merged = parts.next()??;
        for part in parts {
            let part = part?;
            merged.disks.extend(part.disks);
            merged.opaque = merged.opaque.or(part.opaque);
        }
        Some(merged)
    }
}

/// A search through the mount table and sysfs, from a filesystem down to its disks.
#[derive(Clone, Copy)]
struct Search<'s> {
    sysfs: &'s Path,
    mounts: &'s [Mount],
    /// The number of stacked filesystems that the search has passed through.
    depth: u32,
}

impl Search<'_> {
    /// Returns the medium of the filesystem with the device number `device`, which contains `path`.
    fn medium_of_filesystem(self, device: &str, path: &Path) -> Medium {
        if let Some(medium) =
            self.medium_of_block_device(&self.sysfs.join("dev/block").join(device))
        {
            return medium;
        }
        // Each btrfs subvolume has a device number of its own, which the table does not list.
        let mount = self.mounts.iter().find(|mount| mount.device == device).or_else(|| {
            Mount::containing(&path.canonicalize().unwrap_or_else(|_| path.to_owned()), self.mounts)
        });
        let Some(mount) = mount else { return Medium::unknown(device.to_owned(), "unlisted") };

        let filesystem = mount.filesystem.as_str();
        let found = match filesystem {
            "tmpfs" | "ramfs" | "devtmpfs" => Some(Medium::default()),
            "zfs" => {
                let pool = mount.source.iter().next().unwrap_or_default();
                Some(Medium::unknown(format!("pool {}", pool.display()), filesystem))
            }
            "btrfs" => self.medium_of_btrfs(&mount.source),
            "overlay" => {
                mount.path_option("upperdir").and_then(|upper| self.medium_of_path(&upper))
            }
            "fuse.mergerfs" => Medium::union(
                mergerfs_branches(&mount.point).iter().map(|entry| self.medium_of_path(entry)),
            ),
            _ => server_of(mount).map(|host| Medium::single_disk(format!("server {host}"))),
        };
        found.unwrap_or_else(|| Medium::unknown(device.to_owned(), filesystem))
    }

    /// Returns the medium of a file or directory on which another filesystem is built.
    fn medium_of_path(self, path: &Path) -> Option<Medium> {
        if self.depth >= MAX_DEPTH || path.is_relative() {
            return None;
        }
        let device = fs::metadata(path).ok()?.dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        Some(Self { depth: self.depth + 1, ..self }.medium_of_filesystem(&device, path))
    }

    /// Returns the medium of all devices of a btrfs filesystem. The mount table names only one of
    /// them, `source`.
    fn medium_of_btrfs(self, source: &Path) -> Option<Medium> {
        let source = source.canonicalize().unwrap_or_else(|_| source.to_owned());
        let name = source.file_name()?;
        // sysfs has a directory of devices for each btrfs filesystem. Find the one that has
        // `source`.
        let mut device_lists = list_directory(&self.sysfs.join("fs/btrfs"))
            .into_iter()
            .map(|entry| entry.join("devices"));

        match device_lists.find(|devices| devices.join(name).exists()) {
            Some(devices) => Medium::union(
                list_directory(&devices).iter().map(|entry| self.medium_of_block_device(entry)),
            ),
            None => self.medium_of_block_device(&self.sysfs.join("class/block").join(name)),
        }
    }

    /// Returns the medium of a block device's entry in sysfs, or `None` if there is no such entry.
    fn medium_of_block_device(self, entry: &Path) -> Option<Medium> {
        let mut entry = entry.canonicalize().ok()?;
        // A partition's entry is a subdirectory of its disk's.
        if entry.join("partition").exists() {
            entry.pop();
        }
        let name = entry.file_name()?.to_string_lossy().into_owned();

        if let Ok(image) = fs::read(entry.join("loop/backing_file")) {
            let image = Path::new(OsStr::from_bytes(image.strip_suffix(b"\n").unwrap_or(&image)));
            return Some(
                self.medium_of_path(image).unwrap_or_else(|| Medium::unknown(name, "loop")),
            );
        }
        // A zram device is in memory.
        if name.starts_with("zram") {
            return Some(Medium::default());
        }
        // `slaves` lists the devices that this one is built on. A physical disk has none.
        let members = list_directory(&entry.join("slaves"));
        let below = Medium::union(members.iter().map(|entry| self.medium_of_block_device(entry)));
        Some(below.unwrap_or_else(|| Medium::single_disk(drive_of(name))))
    }
}

/// Returns the paths in `directory`, leaving out whatever cannot be read.
fn list_directory(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Returns the name of the drive that holds a block device. The namespaces `nvme0n1` and `nvme0n2`
/// are parts of one drive, which is named after the first.
fn drive_of(name: String) -> String {
    match name.strip_prefix("nvme").and_then(|rest| rest.split_once('n')) {
        Some((controller, _)) => format!("nvme{controller}n1"),
        None => name,
    }
}

/// Returns the branches of a mergerfs pool that can hold new files.
fn mergerfs_branches(pool: &Path) -> Vec<PathBuf> {
    const MAX_XATTR_BYTES: usize = 64 << 10;

    let mut value = vec![0; MAX_XATTR_BYTES];
    let length =
        rustix::fs::getxattr(pool.join(".mergerfs"), "user.mergerfs.branches", &mut value[..]);
    let list = String::from_utf8_lossy(&value[..length.unwrap_or(0)]);

    // The list has the form `PATH=MODE:PATH=MODE`, in which `RO` is a read-only branch.
    let branches = list.split(':').filter_map(|branch| branch.rsplit_once('='));
    branches.filter(|(_, mode)| !mode.starts_with("RO")).map(|(path, _)| path.into()).collect()
}

/// Returns the server that stores `path`, if it is on a network share of another machine. Only the
/// mount table is read, so a share that hangs does not block the caller.
pub fn file_server_of(path: &Path) -> std::io::Result<Option<String>> {
    let server = Mount::containing(path, &Mount::all()?).and_then(server_of);
    let is_this_machine = |host: &String| {
        let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
        host == "localhost" || address.is_ok_and(|address| address.is_loopback())
    };
    Ok(server.filter(|host| !is_this_machine(host)))
}

/// Returns the server of a network share, whose source is `//HOST/share`, `HOST:/path` or
/// `user@HOST:path`.
fn server_of(mount: &Mount) -> Option<String> {
    if !matches!(mount.filesystem.as_str(), "nfs" | "nfs4" | "cifs" | "smb3" | "fuse.sshfs") {
        return None;
    }

    let source = mount.source.to_str()?;
    let host = if let Some(share) = source.strip_prefix("//") {
        share.split('/').next()?
    } else {
        let (host, _path) = source.split_once(":/").or_else(|| source.rsplit_once(':'))?;
        host
    };
    Some(host.rsplit('@').next()?.to_lowercase())
}

/// Returns whether a disk such as `sdb` is attached by USB.
pub fn is_usb_disk(name: &str) -> bool {
    let entry = Path::new("/sys/class/block").join(name).canonicalize();
    entry.is_ok_and(|entry| entry.iter().any(|part| part.as_encoded_bytes().starts_with(b"usb")))
}

#[cfg(test)]
mod tests {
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

        add("xa/xa1", "908:1", &[]);
        add("xa/xa2", "908:2", &[]);
        add("xb", "908:16", &[]);
        add("dm-0", "953:0", &["xa2"]);
        add("dm-1", "953:1", &["dm-0", "xb"]);
        add("nvme0n2", "959:1", &[]);
        add("zram0", "952:0", &[]);
        add("loop0", "907:0", &[]);
        add("loop1", "907:1", &[]);
        add("xc", "908:32", &[]);
        add("xd", "908:48", &[]);

        // The image and the upper directory lie in the scratch directory, which is taken for `xb`.
        let device = fs::metadata(sysfs).unwrap().dev();
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        symlink(sysfs.join("devices/xb"), sysfs.join("dev/block").join(device)).unwrap();
        for (name, image) in [("loop0", sysfs), ("loop1", Path::new("/image (deleted)"))] {
            let folder = sysfs.join("devices").join(name).join("loop");
            fs::create_dir(&folder).unwrap();
            fs::write(folder.join("backing_file"), format!("{}\n", image.display())).unwrap();
        }

        fs::create_dir_all(sysfs.join("fs/btrfs/one/devices")).unwrap();
        for name in ["xc", "xd"] {
            symlink(
                sysfs.join("devices").join(name),
                sysfs.join("fs/btrfs/one/devices").join(name),
            )
            .unwrap();
        }

        let mounts = Mount::parse_table(&format!(
            "1 0 0:930 / /pool rw - btrfs /dev/xa1 rw\n\
             2 0 0:935 / /mirror rw - btrfs /dev/xc rw\n\
             3 0 0:940 / /tank/a rw - zfs tank/a rw\n\
             4 0 0:950 / /fast rw - tmpfs none rw\n\
             5 0 0:960 / /share rw - nfs4 nas:/export rw\n\
             6 0 0:961 / /other rw - cifs //NAS/other rw\n\
             7 0 0:970 / /merged rw - overlay overlay rw,lowerdir=/l,upperdir={}\n\
             8 0 0:971 / /container rw - overlay overlay rw,upperdir=/on/the/host\n\
             9 0 0:980 / /cloud rw - fuse.rclone remote: rw",
            sysfs.display().to_string().replace(' ', "\\040")
        ));

        let search = Search { sysfs, mounts: &mounts, depth: 0 };
        for (device, path, disks, opaque) in [
            ("908:1", "/", &["xa"][..], None),
            ("953:0", "/", &["xa"], None),
            ("953:1", "/", &["xa", "xb"], None),
            ("959:1", "/", &["nvme0n1"], None),
            ("952:0", "/", &[], None),
            ("907:0", "/", &["xb"], None),
            ("907:1", "/", &["loop1"], Some("loop")),
            ("0:931", "/pool/subvolume", &["xa"], None),
            ("0:935", "/mirror", &["xc", "xd"], None),
            ("0:940", "/tank/a", &["pool tank"], Some("zfs")),
            ("0:950", "/fast", &[], None),
            ("0:960", "/share", &["server nas"], None),
            ("0:961", "/other", &["server nas"], None),
            ("0:970", "/merged", &["xb"], None),
            ("0:971", "/container", &["0:971"], Some("overlay")),
            ("0:980", "/cloud", &["0:980"], Some("fuse.rclone")),
        ] {
            let disks = disks.iter().map(ToString::to_string).collect();
            let expected = Medium { disks, opaque: opaque.map(str::to_owned) };
            assert_eq!(search.medium_of_filesystem(device, Path::new(path)), expected, "{device}");
        }
    }
}
