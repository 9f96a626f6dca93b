//! A backend whose objects are modified, swapped, truncated or replayed.

use std::fs;

use super::{assert_secrets, files, lose_disk, write_secrets};
use crate::support::{IDENTITY, World, wait_until};

#[test]
fn tampered_objects_are_repaired_from_another_copy() {
    let world = World::mountable();
    let urls = ["b", "c"].map(|name| world.backend_url(name));
    let volume = world.encrypted_volume(&urls, "min=3,target=3,max=3");
    let old_head = fs::read(world.path("b/packs/head")).unwrap();
    let mount = volume.mount();
    write_secrets(&mount);
    fs::write(mount.path("garbage"), "garbage").unwrap();
    volume.cairn(&["key", "rotate", "--wait"]).ok();
    for n in 0..4 {
        fs::write(mount.path(&format!("more-{n}")), n.to_string().repeat(300_000)).unwrap();
        volume.cairn(&["sync"]).ok();
    }
    wait_until("all replicas are verified", || volume.is_settled());
    mount.umount().ok();

    let mut packs = files(&world.path("b/packs"));
    packs.retain(|path| path.extension().is_some_and(|end| end == "age"));
    packs.sort_by_key(|path| std::cmp::Reverse(path.metadata().unwrap().len()));
    let contents: Vec<Vec<u8>> = packs.iter().map(|path| fs::read(path).unwrap()).collect();
    for (n, (path, mut bytes)) in packs.iter().zip(contents.clone()).enumerate() {
        let middle = bytes.len() / 2;
        match n % 3 {
            0 => bytes[middle] ^= 1,
            1 => bytes.truncate(middle),
            _ => bytes.clone_from(&contents[n - 1]),
        }
        fs::write(path, bytes).unwrap();
    }

    fs::write(world.path("b/packs/head"), old_head).unwrap();
    fs::write(world.path("b/packs/keys-1.json"), "{}").unwrap();

    let mount = volume.mount();
    volume.cairn(&["backend", "recover", "b", "--wait"]).may_fail();
    wait_until("the backend is repaired", || {
        let keys = volume.cairn(&["--json", "key", "ls"]).ok().json();
        volume.is_settled()
            && volume.status()["state"] == "ok"
            && keys["backends"][0]["has_keys"] == true
    });
    assert!(fs::read_to_string(volume.dir.join("daemon.log")).unwrap().contains("replayed"));

    volume.cairn(&["sync"]).ok();
    fs::remove_file(world.path("b/packs/keys-2.json")).unwrap();
    fs::remove_dir_all(world.path("c")).unwrap();
    let mount = lose_disk(&volume, mount, &urls[0]);
    assert_secrets(&mount);
    assert_eq!(fs::read_to_string(mount.path("more-3")).unwrap(), "3".repeat(300_000));
}

#[test]
fn planted_plaintext_history_is_not_recovered() {
    let world = World::mountable();
    let volume = world.volume(&["b"], super::POLICY);
    volume.cairn(&["checkpoint", "--now"]).ok();

    // Someone who saw the backend before its conversion continues that history.
    world.copy("b", "before");
    let mount = volume.mount();
    write_secrets(&mount);
    world.run_ok("age-keygen", &["-o", IDENTITY]);
    volume
        .cairn(&["key", "add", "--recipient", &world.run_ok("age-keygen", &["-y", IDENTITY])])
        .ok();
    volume.cairn(&["backend", "set", "b", "encrypt=1"]).ok();
    volume.cairn(&["key", "sync", "--wait"]).ok();
    mount.umount().ok();

    let names = files(&world.path("before/names"));
    let old = names.iter().find(|path| path.to_string_lossy().contains("manifest-")).unwrap();
    let planted = old.with_file_name("manifest-00000000000000009999");
    fs::rename(old, &planted).unwrap();
    world.run_ok("cp", &["-rn", "before/.", "b"]);

    let new = world.folder("new");
    new.cairn(&["recover", "--from", &world.backend_url("b"), "--identity", IDENTITY]).ok();
    assert_secrets(&new.mount());
}
