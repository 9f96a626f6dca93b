//! Tests of reading volumes, backends and an export written by the release.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::unpack;
use crate::support::World;

/// The CID that the release printed for the tree.
const ROOT: &str = "bafybeihfufh7ah4gfjfrozbrozagvz4ou7a22n7zaqgw4vmpvaitxlizo4";

/// Returns `pages` pages of 4 KiB, each filled with one byte value.
fn pattern(pages: usize, seed: usize) -> Vec<u8> {
    (0..pages).flat_map(|page| [((page * 7 + seed) % 251) as u8; 4096]).collect()
}

fn assert_contents(root: &Path) {
    let read = |name: &str| fs::read(root.join(name)).unwrap();
    assert_eq!([read("folder/small"), read("folder/link")], [b"small\n"; 2]);
    assert!(read("large") == pattern(640, 1));
    assert!(read("sparse") == [&vec![0; 3 << 20][..], b"end"].concat());
    assert!(read("empty").is_empty());
    assert_eq!(fs::read_link(root.join("symlink")).unwrap(), Path::new("folder/small"));
}

/// Asserts the expected contents and attributes, in both the tree and its snapshot.
fn assert_whole(mountpoint: &Path) {
    for root in [mountpoint, &mountpoint.join(".snapshots/first")] {
        assert_contents(root);
        let stat = |name: &str| fs::metadata(root.join(name)).unwrap();
        let (large, link) = (stat("large"), stat("folder/link"));
        assert_eq!((large.mode() & 0o7777, stat("folder").mode() & 0o7777), (0o640, 0o750));
        assert_eq!((large.mtime(), large.mtime_nsec()), (1_234_567_890, 123_456_789));
        assert_eq!((link.nlink(), link.ino()), (2, stat("folder/small").ino()));
        let mut value = [0; 4];
        rustix::fs::getxattr(root.join("large"), "user.note", &mut value).unwrap();
        assert_eq!(&value, b"kept");
    }
    let space = rustix::fs::statvfs(mountpoint.join("folder")).unwrap();
    assert_eq!(space.f_blocks, 1_000_000 / space.f_frsize, "the quota");
}

/// Returns a world only when running as root, because root owns the fixtures and some of their
/// modes exclude other users.
fn world_of_root(test: &str) -> Option<World> {
    if !rustix::process::geteuid().is_root() {
        crate::support::skip(test, "needs root");
        return None;
    }
    World::mountable(test)
}

#[test]
fn unmounted_volume_opens() {
    let Some(world) = world_of_root("release::unmounted") else { return };
    let volume = unpack(&world, "unmounted");
    let mount = volume.mount();
    assert_whole(&mount.at);
    assert!(world.cairn(&["cid", "mnt"]).ok().stdout.starts_with(ROOT));
    fs::write(mount.path("new"), "new").unwrap();
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn killed_volume_keeps_what_was_synced() {
    let Some(world) = world_of_root("release::killed") else { return };
    let volume = unpack(&world, "killed");
    let mount = volume.mount();
    assert_whole(&mount.at);
    assert_eq!(fs::read(mount.path("synced-small")).unwrap(), b"synced\n");
    let large = [pattern(320, 2), b"appended\n".to_vec()].concat();
    assert!(fs::read(mount.path("synced-large")).unwrap() == large);
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn each_backend_alone_recovers_the_volume() {
    for (scheme, name) in [("file", "directory"), ("car", "car"), ("parquet", "parquet")] {
        let Some(world) = world_of_root("release::backends") else { return };
        unpack(&world, "unmounted");
        for other in ["volume", "directory", "car", "parquet"].into_iter().filter(|o| *o != name) {
            fs::remove_dir_all(world.path(other)).unwrap();
        }
        let url = format!("{scheme}://{}", world.path(name).display());
        let recovered = world.folder("recovered");
        recovered.cairn(&["recover", "--from", &url]).ok();
        assert_whole(&recovered.mount_with(&["--read-only"]).at);
    }
}

#[test]
fn export_imports_with_its_cid() {
    let Some(world) = World::mountable("release::export") else { return };
    unpack(&world, "unmounted");
    world.cairn(&["car", "verify", "export.car"]).ok();
    let mount = world.folder("fresh").mount();
    world.cairn(&["import", "export.car", "mnt/tree"]).ok();
    assert_contents(&mount.path("tree"));
    assert!(world.cairn(&["cid", "mnt/tree"]).ok().stdout.starts_with(ROOT));
    mount.umount().ok();
}
