//! Tests of losing backends, blocks and the local disk.

use std::fs;

use crate::support::World;

#[test]
fn full_recovery_from_one_backend() {
    let world = World::mountable();
    world.make_sample_tree(&world.path("tree"));
    let mount = world.mount_new_volume(&[]);
    world.run_ok("cp", &["-a", &world.text("tree"), &mount.text("copy")]);
    let status = world.folder("volume").status();
    assert_eq!(status["files"], 54, "{status}");

    for key in ["total", "at_target", "below_target", "below_min", "over_max", "unverified"] {
        assert!(status["pins"][key].is_u64(), "{key}: {status}");
    }

    world.cairn_ok(&["sync", mount.at.to_str().unwrap()]);
    mount.umount().ok();
    fs::remove_dir_all(world.path("volume")).unwrap();
    fs::remove_dir_all(world.path("b")).unwrap();
    world.cairn_ok(&[
        "recover",
        "--from",
        &world.backend_url("c"),
        "--volume",
        &world.text("again"),
    ]);

    let (mount, _) = world.folder("again").mount_apart(&[]);
    world.assert_same_tree(&world.path("tree"), &mount.path("copy"));
    world.cairn_ok(&["fsck", "--volume", &world.text("again"), "--deep"]);
    world.cairn_ok(&["umount", mount.at.to_str().unwrap(), "--force"]);
    mount.forget();
    world.cairn_ok(&[
        "recover",
        "--from",
        &world.backend_url("c"),
        "--volume",
        &world.text("full"),
        "--full",
    ]);
}

#[test]
fn fsynced_file_survives_immediate_disk_loss() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    fs::create_dir(mount.path("d")).unwrap();
    let file = fs::File::create(mount.path("d/precious")).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"do not lose", 0).unwrap();
    file.sync_all().unwrap();
    drop(file);

    // Skip the unmount and checkpoint, so that recovery relies on fsync alone.
    mount.kill();
    fs::remove_dir_all(world.path("volume")).unwrap();
    let mount = world.recover_without(&["c"], "b", "again").mount_with(&["--read-only"]);
    assert_eq!(fs::read(mount.path("d/precious")).unwrap(), b"do not lose");
    mount.umount().ok();
}

#[test]
fn offline_backend_blocks_nothing_and_catches_up() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    fs::write(mount.path("before"), b"1").unwrap();
    fs::rename(world.path("c"), world.path("c.away")).unwrap();
    fs::write(mount.path("while"), b"2").unwrap();
    assert_eq!(fs::read(mount.path("while")).unwrap(), b"2");

    fs::rename(world.path("c.away"), world.path("c")).unwrap();
    world.cairn_ok(&["umount", mount.at.to_str().unwrap(), "--timeout", "60"]);
    mount.forget();
    let mount = world.recover_without(&["b"], "c", "again").mount_with(&["--read-only"]);
    assert_eq!(fs::read(mount.path("while")).unwrap(), b"2");
    mount.umount().ok();
}

#[test]
fn corrupt_local_block_is_fetched_and_repaired() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    fs::write(mount.path("small"), b"unique small content").unwrap();
    world.cairn_ok(&["sync", mount.at.to_str().unwrap()]);
    mount.umount().ok();
    for pack in fs::read_dir(world.path("volume/store/packs")).unwrap() {
        let path = pack.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let at = bytes.windows(6).position(|window| window == b"unique").unwrap();
        bytes[at] ^= 1;
        fs::write(&path, bytes).unwrap();
    }

    let found = world.cairn_fails(6, &["fsck", "--deep", "--volume", &world.text("volume")]);
    assert!(found.contains("corrupt"), "{found}");

    let mount = world.folder("volume").mount();
    assert_eq!(fs::read(mount.path("small")).unwrap(), b"unique small content");
    mount.umount().ok();
    world.cairn_ok(&["fsck", "--deep", "--volume", &world.text("volume")]);
}
