//! `df`, ENOSPC and deletions when the backends fill up.

use std::fs;
use std::io::{self, ErrorKind};

use crate::cluster::site::{Site, write_synced};
use crate::support::{Mount, Mounted, Random, World, cannot_run, wait_until};

const MIB: u64 = 1 << 20;
const STORE_MIB: u64 = 96;

fn free_mib(mount: &Mount<'_>) -> u64 {
    let space = rustix::fs::statvfs(&mount.at).unwrap();
    space.f_bavail * space.f_frsize / MIB
}

/// Writes files of `mib` until one fails. Returns how many fitted, and the error.
fn fill(mount: &Mount<'_>, random: &mut Random, mib: u64) -> (u64, io::Error) {
    let failure = |number: u64| {
        let data = random.bytes((mib * MIB) as usize);
        write_synced(&mount.path(&format!("f{number}")), data).err().map(|error| (number, error))
    };
    (0..100).find_map(failure).unwrap()
}

#[test]
fn full_voters_refuse_writes_and_record_deletions() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("mounting a tmpfs needs root");
    }
    let site = Site::start(&world);
    let size = format!("size={STORE_MIB}m");
    let _disks = ["a.store", "b.store", "c.store"]
        .map(|name| Mounted::new(&world, name, &["-t", "tmpfs", "-o", &size, "tmpfs"]));
    let [_a, b, _c] = ["a", "b", "c"].map(|node| {
        let store = world.text(&format!("{node}.store"));
        let words = ["--cluster", &site.url(node), "--store", &store, "-o", "writes=forward"];
        world.folder(node).mount_apart(&words).0
    });
    site.await_stores("a", &["in_sync"; 3]);
    wait_until("df promises less than one store", || free_mib(&b) < STORE_MIB);

    // A large file is accepted faster than it is uploaded, and small ones are not.
    let mut random = Random::new(1);
    for mib in [3, 40] {
        let promised = free_mib(&b);
        let (files, error) = fill(&b, &mut random, mib);
        assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
        // A store may still set 12 MiB aside for its own use.
        assert!((files + 1) * mib + 16 >= promised, "{files} of {mib} MiB fitted in {promised}");
        wait_until("df shows no room for another", || free_mib(&b) < mib);

        for number in 0..=files {
            fs::remove_file(b.path(&format!("f{number}"))).unwrap();
        }
        wait_until("the space is free again", || {
            site.cairn("a", &["gc", "--run", "--no-grace"]).code == 0 && free_mib(&b) > 48
        });
        site.await_stores("a", &["in_sync"; 3]);
    }
    write_synced(&b.path("after"), random.bytes(3 << 20)).unwrap();
}

#[test]
fn df_counts_every_copy_and_full_backends_give_enospc() {
    for (more, policy) in [("&complete=1", "min=1,target=1"), ("", "min=1,target=2")] {
        let world = World::mountable();
        let volume = world.folder("volume");
        let urls = ["x", "y"]
            .map(|name| format!("--backend={}&capacity=20MiB{more}", world.backend_url(name)));
        let policy = format!("--policy={policy},on_degraded=fail");
        volume.cairn(&["init", &urls[0], &urls[1], &policy, "--local-role=cache"]).ok();
        volume.probe_often();
        let mount = volume.mount();
        wait_until("df promises what one backend takes", || (15..=20).contains(&free_mib(&mount)));

        let (_, error) = fill(&mount, &mut Random::new(1), 3);
        assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    }
}
