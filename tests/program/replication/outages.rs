//! The check of a backend that returns after its grace period.

use std::fs;
use std::path::PathBuf;

use crate::durability::corruption::flip_at;
use crate::support::{Random, Volume, World, data_files, wait_until};

const FILES: u64 = 12;
const FILE_BYTES: usize = 2 << 20;

fn content(n: u64) -> Vec<u8> {
    Random::new(n + 1).bytes(FILE_BYTES)
}

fn downloaded_bytes(volume: &Volume<'_>) -> usize {
    let stats = volume.cairn(&["stats"]).ok().stdout;
    let lines =
        stats.lines().filter(|line| line.starts_with("cairn_backends_received_bytes_total"));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
}

/// Lets `damage` change the only backend's packs while it is unreachable. Returns the bytes downloaded
/// until the state is `ok` again, and checks that a recovery would then succeed.
fn return_after(damage: fn(&[PathBuf])) -> usize {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    volume.probe_often();
    volume.set(&["replication.grace_s=2"]);
    let mount = volume.mount();
    (0..FILES).for_each(|n| fs::write(mount.path(&n.to_string()), content(n)).unwrap());
    volume.cairn(&["sync"]).ok();
    wait_until("every copy is verified", || volume.is_settled());
    mount.umount().ok();
    fs::rename(world.path("b"), world.path("offline")).unwrap();

    let mount = volume.mount();
    wait_until("the grace period has ended", || {
        volume.cairn(&["backend", "list"]).ok().stdout.contains("do not count toward the policy")
    });
    let packs = data_files(&world.path("offline"), 1 << 20);
    assert_eq!(packs.len() as u64, FILES);

    damage(&packs);
    fs::rename(world.path("offline"), world.path("b")).unwrap();
    wait_until("the state is ok", || volume.status()["state"] == "ok");
    let downloaded = downloaded_bytes(&volume);
    mount.kill();
    let (mount, _) = world.recover("b", "recovered").0.mount_apart(&[]);
    (0..FILES).for_each(|n| assert!(fs::read(mount.path(&n.to_string())).unwrap() == content(n)));
    downloaded
}

#[test]
fn unchanged_backend_is_only_sampled() {
    let downloaded = return_after(|_| {});
    assert!(downloaded <= 3 << 20, "{downloaded}");
}

#[test]
fn one_missing_block_is_repaired() {
    return_after(|packs| fs::remove_file(&packs[5]).unwrap());
}

#[test]
fn one_truncated_block_is_repaired() {
    return_after(|packs| fs::write(&packs[5], "short").unwrap());
}

#[test]
fn corrupt_sample_has_every_copy_verified() {
    return_after(|packs| {
        for pack in packs {
            // In the middle of each of its two leaves.
            flip_at(pack, 1 << 19);
            flip_at(pack, 3 << 19);
        }
    });
}
