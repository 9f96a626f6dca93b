//! Tests of reading volumes, backends and an export written by each release.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use reqwest::Method;

use super::{FIRST, FOURTH, RELEASES, Release, SECOND, SINCE_SECOND, world_of_root};
use crate::support::{HttpMount, IDENTITY, Volume, World};

/// Returns `pages` pages of 4 KiB, each filled with one byte value.
pub fn pattern(pages: usize, seed: usize) -> Vec<u8> {
    (0..pages).flat_map(|page| [((page * 7 + seed) % 251) as u8; 4096]).collect()
}

pub fn assert_contents(root: &Path) {
    let read = |name: &str| fs::read(root.join(name)).unwrap();
    assert_eq!([read("folder/small"), read("folder/link")], [b"small\n"; 2]);
    assert!(read("large") == pattern(640, 1));
    assert!(read("sparse") == [&vec![0; 3 << 20][..], b"end"].concat());
    assert!(read("empty").is_empty());
    assert_eq!(fs::read_link(root.join("symlink")).unwrap(), Path::new("folder/small"));
}

pub fn assert_attributes(root: &Path) {
    let stat = |name: &str| fs::metadata(root.join(name)).unwrap();
    let large = stat("large");
    let link = stat("folder/link");
    assert_eq!((large.mode() & 0o7777, stat("folder").mode() & 0o7777), (0o640, 0o750));
    assert_eq!((large.mtime(), large.mtime_nsec()), (1_234_567_890, 123_456_789));
    assert_eq!((link.nlink(), link.ino()), (2, stat("folder/small").ino()));
    let mut value = [0; 4];
    rustix::fs::getxattr(root.join("large"), "user.note", &mut value).unwrap();
    assert_eq!(&value, b"kept");
}

/// Asserts the expected contents and attributes, in both the tree and its snapshot.
fn assert_whole(mountpoint: &Path) {
    for root in [mountpoint, &mountpoint.join(".snapshots/first")] {
        assert_contents(root);
        assert_attributes(root);
    }
    let space = rustix::fs::statvfs(mountpoint.join("folder")).unwrap();
    assert_eq!(space.f_blocks, 1_000_000 / space.f_frsize, "the quota");
}

/// Asserts the changes that were synced just before the daemon was killed.
pub fn assert_synced(mountpoint: &Path) {
    assert_eq!(fs::read(mountpoint.join("synced-small")).unwrap(), b"synced\n");
    let large = [pattern(320, 2), b"appended\n".to_vec()].concat();
    assert!(fs::read(mountpoint.join("synced-large")).unwrap() == large);
}

impl Release {
    /// Recovers the volume in `state` when only the backend `name` is left.
    pub fn recover<'w>(
        &self,
        world: &'w World,
        state: &str,
        name: &str,
        more: &[&str],
    ) -> Volume<'w> {
        fs::remove_dir_all(self.unpack(world, state).dir).unwrap();
        let mut url = String::new();
        for (scheme, directory) in self.backends {
            if directory == name {
                url = format!("{scheme}://{}", world.text(name));
            } else {
                fs::remove_dir_all(world.path(directory)).unwrap();
            }
        }

        let recovered = world.folder("recovered");
        recovered.cairn(&[&["recover", "--from", &url], more].concat()).ok();
        recovered
    }
}

/// Returns the options that open the backend `name`.
pub fn keys_of(name: &str) -> &'static [&'static str] {
    if name == "encrypted" { &["--identity", IDENTITY] } else { &[] }
}

#[test]
fn unmounted_volume_opens() {
    for release in RELEASES {
        let world = world_of_root();
        let volume = release.unpack(&world, "unmounted");
        let mount = volume.mount();
        assert_whole(&mount.at);
        assert!(world.cairn(&["cid", "mnt"]).ok().stdout.starts_with(release.root));
        fs::write(mount.path("new"), "new").unwrap();
        mount.umount().ok();
        volume.cairn(&["fsck", "--deep"]).ok();
    }
}

#[test]
fn killed_volume_keeps_what_was_synced() {
    for release in RELEASES {
        let world = world_of_root();
        let volume = release.unpack(&world, "killed");
        // Later releases record the owner's host, which a mount here would ping for minutes.
        let is_owned = release.commit != FIRST.commit;
        let mount = volume.mount_with(if is_owned { &["--take-over"] } else { &[] });
        assert_whole(&mount.at);
        assert_synced(&mount.at);
        mount.umount().ok();
        volume.cairn(&["fsck", "--deep"]).ok();
    }
}

#[test]
fn each_backend_alone_recovers_the_volume() {
    for release in RELEASES {
        for (_, name) in release.backends {
            let world = world_of_root();
            let recovered = release.recover(&world, "unmounted", name, keys_of(name));
            let mount = recovered.mount_with(&["--read-only"]);
            assert_whole(&mount.at);
            assert!(world.cairn(&["cid", "mnt"]).ok().stdout.starts_with(release.root), "{name}");
        }
    }
}

#[test]
fn each_unsealed_journal_recovers_what_was_synced() {
    for (_, name) in SECOND.backends {
        let world = world_of_root();
        let recovered = SECOND.recover(&world, "killed", name, keys_of(name));
        let mount = recovered.mount_with(&["--read-only"]);
        assert_whole(&mount.at);
        assert_synced(&mount.at);
    }
}

#[test]
fn passphrase_and_recovery_key_open_the_encrypted_backend() {
    for release in SINCE_SECOND {
        for keys in [["--passphrase-file", "passphrase.txt"], ["--identity", "recovery-key.txt"]] {
            let world = world_of_root();
            let recovered = release.recover(&world, "unmounted", "encrypted", &keys);
            assert_whole(&recovered.mount_with(&["--read-only"]).at);
        }
    }
}

#[test]
fn backends_recover_each_restore_point() {
    for release in SINCE_SECOND {
        let later_point = if release.commit == FOURTH.commit { "auto-3" } else { "auto-2" };
        for (name, point, draft) in
            [("compressed", "auto-1", "first\n"), ("encrypted", later_point, "second\n")]
        {
            let world = world_of_root();
            let options = [keys_of(name), &["--at", point]].concat();
            let recovered = release.recover(&world, "unmounted", name, &options);
            let mount = recovered.mount_with(&["--read-only"]);
            assert_contents(&mount.at);
            assert_attributes(&mount.at);
            assert_eq!(fs::read_to_string(mount.path("draft")).unwrap(), draft);
        }
    }
}

#[test]
fn volume_keeps_its_held_restore_point_schedule_and_token() {
    for release in SINCE_SECOND {
        let world = world_of_root();
        let volume = release.unpack(&world, "unmounted");
        let site = HttpMount::new(&volume);
        world.cairn_ok(&["restore", "mnt/draft", "--at", "auto-1"]);
        assert_eq!(fs::read_to_string(site.mount.path("draft")).unwrap(), "first\n");
        let token = fs::read_to_string(world.path("token.txt")).unwrap();
        let schedules = site.by(token.trim(), Method::GET, "/api/schedules", "");
        assert!(schedules.status == 200 && schedules.body.contains("daily"), "{}", schedules.body);
    }
}

#[test]
fn export_imports_with_its_cid() {
    for release in RELEASES {
        let world = World::mountable();
        release.unpack(&world, "unmounted");
        world.cairn(&["car", "verify", "export.car"]).ok();
        let mount = world.folder("fresh").mount();
        world.cairn(&["import", "export.car", "mnt/tree"]).ok();
        assert_contents(&mount.path("tree"));
        assert!(world.cairn(&["cid", "mnt/tree"]).ok().stdout.starts_with(release.root));
        mount.umount().ok();
    }
}
